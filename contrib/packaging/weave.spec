# `cargo xtask dist` has built the files, which must stay as they are.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w9.zstdio
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: weave
Version: @PACKAGE_VERSION@
Release: @REVISION@
Summary: Container network without a central store
License: Apache-2.0
Requires: nftables
AutoReqProv: no

%description
weave connects containers on different hosts to one virtual network, with
addresses, names, encryption and network policy.

%install
mkdir -p "%{buildroot}"
cp -a "%{_topdir}/rpm/usr" "%{buildroot}"

%post -f %{_topdir}/postinst

%preun -f %{_topdir}/prerm

%postun -f %{_topdir}/postrm

%files
/usr/bin/weave-ctl
/usr/lib/systemd/network/*
/usr/lib/systemd/system/*
/usr/lib/udev/rules.d/*
/usr/share/bash-completion/completions/*
/usr/share/doc/weave
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/zsh/site-functions/*
