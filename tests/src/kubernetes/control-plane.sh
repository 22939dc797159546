# Control plane of the lab's cluster. Runs in the cluster's directory; $ADDRESS is that of the API server.
keep etcd --data-dir=etcd --unsafe-no-fsync --experimental-watch-progress-notify-interval=2s
# The certificate and key that the API server creates for itself serve all purposes.
keep kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$ADDRESS" --cert-dir=pki \
    --token-auth-file=tokens.csv --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction \
    --allow-privileged --service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP \
    --service-account-issuer=https://kubernetes.default.svc --service-account-key-file=pki/apiserver.key \
    --service-account-signing-key-file=pki/apiserver.key
until kubectl --kubeconfig=admin.conf get --raw=/readyz >/dev/null 2>&1; do sleep 1; done
keep kube-controller-manager --kubeconfig=admin.conf --leader-elect=false --secure-port=0 \
    --service-account-private-key-file=pki/apiserver.key --root-ca-file=pki/apiserver.crt
keep kube-scheduler --kubeconfig=admin.conf --leader-elect=false --secure-port=0
touch ready
wait
