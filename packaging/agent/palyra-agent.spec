# packaging/package-agent defines the macros that start with agent_.

# The program is already stripped, and may be for another processor.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# Every supported version of rpm reads xz and SHA-256.
%global _binary_payload w6.xzdio
%global _binary_filedigest_algorithm 8
# The same files produce the same package.
%global _buildhost palyra
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: palyra-agent
Version: %{agent_version}
Release: 1
Summary: %{agent_summary}
License: Apache-2.0
AutoReqProv: no
Requires(post): /usr/sbin/useradd

%description
%{agent_description}

%install
cp -R "%{agent_root}"/. "%{buildroot}"

%post
sh /usr/share/palyra-agent/setup

%preun
%include %{agent_removal}
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    for unit in $(own_units palyra-agent /usr/bin/palyra-agent); do systemctl disable --now "$unit" || true; done
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi

%files
%defattr(-,root,root,-)
/usr/bin/palyra-agent
/usr/lib/systemd/system/palyra-agent.service
/usr/share/palyra-agent
%dir /usr/share/doc/palyra-agent
%doc /usr/share/doc/palyra-agent/changelog.md
%license /usr/share/doc/palyra-agent/LICENSE
%license /usr/share/doc/palyra-agent/THIRD-PARTY-NOTICES
%dir /etc/palyra-agent
%config(noreplace) /etc/palyra-agent/capabilities.toml
