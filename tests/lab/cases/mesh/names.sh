#!/usr/bin/env bash
# Names of hosts, and name servers, are those that the host has now: also where its files were replaced
# after the daemon started, and while no name server answers.
. "$(dirname "$0")/../../lib/names.sh"
. "$(dirname "$0")/../../lib/launch.sh"

# The lab mounts single files on a host's /etc, which nobody can replace; on a machine everybody does.
files_of_its_own() { # N
  on "$1" sh -c "cp -a /etc /run/etc && mount --bind /run/etc /etc
    echo 'nameserver $UNDERLAY.98' >/etc/resolv.conf"
}
# As editors, `sed -i` and DHCP clients do it.
replace() { on "$1" sed -i "$2" "/etc/$3"; } # N SCRIPT FILE

target_is() { # N NAME WORDS
  [[ $(weave "$1" status targets | grep "^$2 ") == *"$3"* ]] || { weave "$1" status targets; return 1; }
}
asks() { report "$1" | jq -e --arg s "$2:53" '.dns.upstreams == [$s]' >/dev/null; } # N ADDRESS

follows_the_files() { # N
  wait_for 10 asks "$1" $UNDERLAY.98
  replace "$1" 's/98/99/' resolv.conf
  wait_for 10 asks "$1" $UNDERLAY.99
  replace "$1" "\$a $UNDERLAY.9 beta" hosts
  wait_for 30 target_is "$1" beta $UNDERLAY.9
}

lab_up 2
for number in 1 2; do
  files_of_its_own $number
  replace $number "\$a $UNDERLAY.2 alpha" hosts
done

# The container of `weave launch` finds the other host by its hosts file, without a name server.
launch 2 >/dev/null
launch 1 alpha >/dev/null
mesh_ready 2
weave 1 connect beta
wait_for 30 target_is 1 beta 'no DNS server responded'
follows_the_files 1

# The managed plugin does as well.
launch_down
replace 1 '/beta/d' hosts
replace 1 's/99/98/' resolv.conf
lab plugin 2 install
lab plugin 1 install WEAVE_PEERS='alpha beta' WEAVE_DNS=true
mesh_ready 2
follows_the_files 1
