pull busybox nginx
if [ "$(hostname)" = host1 ]; then
    dpkg -i weave_*.deb
    weave init
    exit
fi

# Only the modules that the example uses: others would look for this machine's disks.
rm -rf /etc/cloud
mkdir -p /etc/cloud /var/lib/cloud/seed/nocloud
cat >/etc/cloud/cloud.cfg <<'END'
datasource_list: [NoCloud]
datasource: {NoCloud: {fs_label: null}}
network: {config: disabled}
system_info: {distro: debian}
output: {all: "| tee -a /run/seen/cloud-init.log"}
cloud_init_modules: [write-files]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts-user]
END
echo 'instance-id: worker' >/var/lib/cloud/seed/nocloud/meta-data
# The stages that cloud-init's services run.
cat >first-boot <<'END'
scp host1:worker.yaml /var/lib/cloud/seed/nocloud/user-data
cloud-init schema --config-file /var/lib/cloud/seed/nocloud/user-data
cloud-init init --local
cloud-init init
cloud-init modules --mode=config
cloud-init modules --mode=final
END
