#cloud-config
# Joins a new Debian or Ubuntu machine to a mesh. Replace the password, the URL and checksum of your
# copy of the binary, and the address of a member. See ../README.md.

package_update: true
packages:
  - curl
  - docker.io

write_files:
  - path: /var/lib/weave/password
    permissions: "0600"
    content: |
      choose-a-long-one

runcmd:
  - |
    set -e
    chmod 700 /var/lib/weave
    curl --fail --silent --show-error --location --retry 5 --output /run/weave.download \
      https://files.example.com/weave-amd64
    echo 'SHA256-OF-THE-BINARY  /run/weave.download' | sha256sum --check
    install -D -m 755 /run/weave.download /usr/local/bin/weave
    rm /run/weave.download
    /usr/local/bin/weave launch --password-file /var/lib/weave/password --wait=5m 192.0.2.1
