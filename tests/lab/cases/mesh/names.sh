#!/usr/bin/env bash
# The daemon follows the host's /etc/hosts and resolv.conf, even if they are replaced at run time or
# no name server responds.
. "$(dirname "$0")/../../lib/names.sh"
. "$(dirname "$0")/../../lib/launch.sh"

# The lab bind-mounts individual files in /etc, which prevents replacing them as on a real host.
files_of_its_own() { # N
  on "$1" sh -c "cp -a /etc /run/etc && mount --bind /run/etc /etc
    echo 'nameserver $UNDERLAY.98' >/etc/resolv.conf"
}
# Replaces the file by renaming, like editors and DHCP clients.
replace() { on "$1" sed -i "$2" "/etc/$3"; } # N SCRIPT FILE

target_is() { # N NAME WORDS
  [[ $(weave "$1" status targets | grep "^$2 ") == *"$3"* ]] || { weave "$1" status targets; return 1; }
}
uses_upstream() { report "$1" | jq -e --arg s "$2:53" '.dns.upstreams == [$s]' >/dev/null; } # N ADDRESS

follows_the_files() { # N
  wait_for 10 uses_upstream "$1" $UNDERLAY.98
  replace "$1" 's/98/99/' resolv.conf
  wait_for 10 uses_upstream "$1" $UNDERLAY.99
  replace "$1" "\$a $UNDERLAY.9 beta" hosts
  wait_for 30 target_is "$1" beta $UNDERLAY.9
}

lab_up 2
for number in 1 2; do
  files_of_its_own $number
  replace $number "\$a $UNDERLAY.2 alpha" hosts
done

# After `weave launch`, the daemon resolves its peer from /etc/hosts, without a name server.
launch 2 $UNDERLAY.1 >/dev/null
launch 1 alpha >/dev/null
mesh_ready 2
weave 1 connect beta
wait_for 30 target_is 1 beta 'no DNS server responded'
follows_the_files 1

# The same holds after installing with `docker plugin`.
launch_down
replace 1 '/beta/d' hosts
replace 1 's/99/98/' resolv.conf
lab plugin 2 install WEAVE_PEERS=$UNDERLAY.1
lab plugin 1 install WEAVE_PEERS='alpha beta' WEAVE_DNS=true
mesh_ready 2
follows_the_files 1
