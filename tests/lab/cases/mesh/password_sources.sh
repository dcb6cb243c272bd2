#!/usr/bin/env bash
# A host has the last fit password that any source has brought. host2 has the first one throughout, and
# shows whether that admits it.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/launch.sh"
template=image

FILE=/var/lib/secret
assert_has() { # PASSWORD
  wait_for 10 has_password 1 "$1"
  if [[ $1 == first-password ]]; then wait_for 30 has_connections 1 1; else stays 2 has_connections 1 0; fi
}
write_file() { on 1 sh -c "echo $1 >$FILE"; }

lab_up 2
WEAVE_PASSWORD=first-password launch 2 >/dev/null

scenario 'an installation with an unfit password fails'
# Docker starts the plugin repeatedly, and may kill the last attempt.
expect_exit 1 supervisor
if lab plugin 1 install WEAVE_PASSWORD=SECRET >/dev/null 2>&1; then fail 'the plugin has accepted the password SECRET'; fi
prints false d 1 plugin inspect -f '{{.Enabled}}' "$PLUGIN"
log_contains 1 'fewer than 8 characters'
# Docker retries for half a minute, and those attempts would overlap with the next start.
sleep 30
lab plugin 1 set WEAVE_PASSWORD=first-password WEAVE_PEERS=$UNDERLAY.2
# One of Docker's own attempts may be under way, and succeed.
enable_unless_enabled() { plugin_enabled 1 || d 1 plugin enable "$PLUGIN"; }
wait_for 40 enable_unless_enabled
assert_has first-password

scenario 'a later unfit password changes nothing, and is the first outage, also after a restart of Docker'
set_on_plugin 1 WEAVE_PASSWORD=changeme
lab dockerd 1 restart
assert_has first-password
wait_for 10 prints password-refused code_of_first_warning 1
assert_exit 1 placeholder weave 1 status --check
assert_exit 1 placeholder launch 1

scenario 'an empty setting changes nothing'
set_on_plugin 1 WEAVE_PASSWORD=
assert_has first-password
assert_no_warnings 1

scenario 'a file replaces the setting, and a setting the file'
write_file second-password
set_on_plugin 1 WEAVE_PASSWORD_FILE=$FILE
assert_has second-password
set_on_plugin 1 WEAVE_PASSWORD=third-password
assert_has third-password

scenario 'neither a deleted file nor a new installation brings an old password back'
on 1 rm $FILE
restart_plugin 1
assert_has third-password
has_no_warning 1 password-refused
remove_plugin 1
lab plugin 1 install WEAVE_PASSWORD=first-password WEAVE_PEERS=$UNDERLAY.2
assert_has third-password

scenario 'a launch goes back on request'
write_file first-password
launch 1 --password-file $FILE >/dev/null
assert_has first-password

scenario 'a change for the whole mesh is newer than the file, even if the host has not read that'
write_file unread-password
weave 2 password --change --stdin --yes <<<fourth-password >/dev/null
wait_for 10 has_password 1 fourth-password
restart_plugin 1
wait_for 30 has_connections 1 1
has_password 1 fourth-password
assert_no_warnings 1
assert_eq "$(launch 1 --json | jq .changed)" false 'whether a launch changes anything'
launch_down
