mkdir -p /var/lib/apt/lists/partial
cat >.ansible.cfg <<'END'
[defaults]
log_path = /run/seen/ansible.log
verbosity = 3
nocolor = true
[diff]
always = true
END
