#!/usr/bin/env bash
# Hosts keep their password, even an unfit one, wherever the previous version had it.
. "$(dirname "$0")/common.sh"

lab_up 3
WEAVE_PASSWORD=retired-password PROGRAM=$OLD quietly launch 1
for number in 2 3; do
  on $number sh -c 'mkdir -p /var/lib/weave; echo retired-password >/var/lib/secret'
  PROGRAM=$OLD quietly launch $number --password-file /var/lib/secret $UNDERLAY.1
  on $number sh -c 'echo short >/var/lib/secret'
  restart_plugin $number
done
set_on_plugin 1 WEAVE_PASSWORD=short
mesh_ready 3
key=$(weave 1 password)

scenario 'a setting has replaced the stored file, and the plugin is installed again without it'
remove_plugin 1
lab plugin 1 install
programs[1]=$WEAVE
mesh_ready 3
upgrade_by_launch 1

scenario 'the file of the user, which is then deleted'
for number in 2 3; do upgrade_by_launch $number; done
on 3 rm /var/lib/secret
reboot_all
for number in 1 2 3; do assert_eq "$(weave $number password)" "$key" "the key of host$number"; done
assert_no_outage
