weave:
  # The other hosts must be able to reach the first one. They use `weave_address` if a host has
  # one, as on a private network, or else `ansible_host`, or else its name.
  hosts:
    host1:
      ansible_host: 192.0.2.1
    host2:
      ansible_host: 192.0.2.2
    host3:
      ansible_host: 192.0.2.3
  vars:
    # The binary to install, on the machine that runs Ansible.
    weave_binary: /usr/local/bin/weave
    # Further arguments of `weave launch`, such as [--publish-ports=80, --unset=mtu].
    weave_flags: []
