#cloud-config
# Joins a new Debian or Ubuntu machine to a mesh. Replace the password, the URL and checksum of your
# copy of the binary, and the address of a member. See ../README.md.

package_update: true
packages:
  - curl
  - docker.io

# This runs at every boot, before the files are written and before Docker starts.
bootcmd:
  - install -d -m 700 /var/lib/weave
  # The metadata service hands out this file, so only the host itself may reach it. Some providers
  # serve DNS at the same address. Routing rules need no package and outlive a reload of the
  # firewall, and systemd-networkd keeps those with `protocol kernel`.
  - |
    set -e
    shield() {
      family=$1
      shift
      for address; do
        ip $family rule add priority 10 to $address iif lo lookup main protocol kernel
        ip $family rule add priority 11 to $address ipproto udp dport 53 lookup main protocol kernel
        ip $family rule add priority 12 to $address ipproto tcp dport 53 lookup main protocol kernel
        ip $family rule add priority 13 to $address prohibit protocol kernel
      done
    }
    # Most providers, Alibaba Cloud and Scaleway.
    shield -4 169.254.169.254 100.100.100.200 169.254.42.42
    # AWS, Google Cloud, Oracle Cloud, Akamai and Scaleway.
    if [ -d /proc/sys/net/ipv6 ]; then
      shield -6 fd00:ec2::254 fd20:ce::254 fd00:c1::a9fe:a9fe fd00:a9fe:a9fe::1 fd00:42::42
    fi

write_files:
  - path: /var/lib/weave/password
    permissions: "0600"
    content: |
      FILL-IN

runcmd:
  - |
    set -e
    curl --fail --silent --show-error --location --retry 5 --output /run/weave.download \
      https://files.example.com/weave-amd64
    echo 'SHA256-OF-THE-BINARY  /run/weave.download' | sha256sum --check
    install -D -m 755 /run/weave.download /usr/local/bin/weave
    rm /run/weave.download
    /usr/local/bin/weave launch --password-file /var/lib/weave/password --wait=5m 192.0.2.1
