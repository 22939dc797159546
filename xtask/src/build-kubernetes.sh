# Builds Kubernetes from the source package of Debian 12 into ./bin. An interrupted build continues where it stopped.
mkdir -p bin work/apt/lists/partial
cd work/apt
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Codename: bookworm' 'Component: main' | head -n 1)
if [ -z "$mirror" ]; then
    echo "apt has no package lists of Debian 12: run 'apt-get update' there, or install micromamba on other systems" >&2
    exit 1
fi
# With lists of its own, apt changes nothing on this machine.
for kind in deb deb-src; do
    echo "$kind [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main"
done >list
get() {
    apt-get -qq -o "Dir::State::lists=$PWD/lists" -o "Dir::Cache=$PWD" -o "Dir::Etc::sourcelist=$PWD/list" \
        -o Dir::Etc::sourceparts=/dev/null -o "APT::Sandbox::User=$(id -un)" "$@"
}
echo "  downloading"
get update
get source --download-only kubernetes
# These packages are only unpacked, because installing them would start a server.
get download etcd-server kubernetes-client
for package in *.deb; do dpkg --extract "$package" unpacked; done
cp unpacked/usr/bin/etcd unpacked/usr/bin/kubectl ../../bin
if [ ! -d ../src ]; then
    rm -rf src
    dpkg-source --no-check --extract kubernetes_*.dsc src >/dev/null
    mv src ..
fi

cd ../src
set -- cmd/kube-proxy cmd/kube-scheduler cmd/kubelet cmd/kube-apiserver cmd/kube-controller-manager \
    test/images/agnhost test/e2e/e2e.test
for program; do
    echo "  building ${program##*/} ($((number += 1)) of $#)"
    if [ ! -x "_output/bin/${program##*/}" ]; then
        CGO_ENABLED=0 make WHAT="$program" >../make.log 2>&1 || { tail -n 30 ../make.log >&2; exit 1; }
    fi
    cp "_output/bin/${program##*/}" ../../bin
done
cd ../..
rm -rf work
