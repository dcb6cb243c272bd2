#!/usr/bin/env bash
# A password is never lost, shown or guessable, and means the same however it was saved.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$(dirname "$0")/../../lib/launch.sh"
template=image

lab_up 2

scenario 'launch refuses a password that others can know, and installs nothing'
printf '# weave password\nk3Jd8a1Qz0\n' >"$WORK/comment"
WEAVE_PASSWORD='' assert_exit 2 'must not be empty' launch 1
WEAVE_PASSWORD=1234567 assert_exit 2 'fewer than 8 characters' launch 1
WEAVE_PASSWORD=choose-a-long-one assert_exit 2 placeholder launch 1
assert_exit 2 'is a comment' launch 1 --password-file "$WORK/comment"
assert_empty d 1 plugin ls -q

scenario 'a byte order mark, a decomposed accent, a space and CRLF make no difference'
printf '\xef\xbb\xbfcre\xcc\x80me-horse \r\n' >"$WORK/edited"
launch 1 --password-file "$WORK/edited" >/dev/null
WEAVE_PASSWORD=$'cr\xc3\xa8me-horse\r' launch 2 $UNDERLAY.1 >/dev/null
mesh_ready 2
key=$(weave 1 password)
assert_eq "$(weave 2 password)" "$key" 'the key of host2'

scenario 'a reinstalled plugin keeps the password'
for number in 1 2; do
  remove_plugin $number
  lab plugin $number install
  wait_for 10 prints "$key" weave $number password
done
mesh_ready 2

scenario 'garbled arguments change no password, and stay out of its status'
for arguments in '"--mtu=1400 --password=s3cret-one"' $'\xe2\x80\x94password s3cret-one'; do
  lab plugin 2 disable -f
  lab plugin 2 set "EXTRA_ARGS=$arguments"
  lab plugin 2 enable
  wait_for 10 has_warning 2 setting-invalid 'check its quotes and dashes'
  has_warning 2 password-refused EXTRA_ARGS
  assert_eq "$(weave 2 password)" "$key" 'the key of host2'
  assert_omits s3cret report 2
  assert_omits s3cret lab log 2
done

scenario 'a key is refused where a host belongs, and is not repeated'
set_on_plugin 2 EXTRA_ARGS= "WEAVE_PEERS=$UNDERLAY.1 $key"
wait_for 10 has_warning 2 setting-invalid WEAVE_PEERS
secret=${key#WEAVEKEY-1-}
shown() {
  launch 2 $UNDERLAY.1 "$key" || true
  WEAVE_PEERS=$key launch 2 || true
  weave 2 connect "$key" || true
  report 2
  weave 2 logs
}
assert_omits "${secret,,}" eval 'shown 2>&1 | tr A-Z a-z'
assert_exit 2 'is a key' launch 2 $UNDERLAY.1 "$key"

scenario 'a short password stays valid in a mesh that has it'
for number in 1 2; do weave $number reset --yes --force >/dev/null; done
# The key of `short`, which only an earlier version could have been given.
WEAVE_PASSWORD=WEAVEKEY-1-Tg-c_qechYt5fjKLIACuSJh_oCocK-8U0ms4-1fm9qQ launch 2 >/dev/null
WEAVE_PASSWORD=other assert_exit 2 'fewer than 8 characters' launch 1 $UNDERLAY.2
WEAVE_PASSWORD=short launch 1 $UNDERLAY.2 >/dev/null
mesh_ready 2
launch_down
