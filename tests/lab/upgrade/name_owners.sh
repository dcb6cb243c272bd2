#!/usr/bin/env bash
# The owners of names stay the same through an upgrade and a reboot, and do not hold up the launch.
. "$(dirname "$0")/common.sh"

assert_owners() {
  local number
  for number in 1 2 3; do wait_for 30 prints "$(address 1 db weave)" lookup $number client$number db; done
  wait_for 20 has_warning 2 name-lost 'container db'
}

# The older container has taken the name back, so only the stored claims tell who owns it.
PROGRAM=$OLD launch_up 3
for number in 1 2 3; do run $number client$number weave --restart always; done
run 1 db weave -v data:/data --restart always
d 1 stop -t 0 db >/dev/null
wait_for 20 run_anew 2 db weave -v data:/data --restart always
d 1 start db >/dev/null
wait_for 20 has_warning 1 name-lost 'container db'
quietly weave 1 dns-add db -h db
assert_owners

scenario 'a launch stops at the containers that would stand by'
run 1 search weave -v search:/index
run 2 search weave
wait_for 20 eval '[[ $(lookup 3 client3 search | wc -l) == 2 ]]'
for number in 1 2; do wait_for 20 prints name-lost:search findings $number; done
d 2 rm -f search >/dev/null

for number in 2 1 3; do
  scenario "the upgrade of host$number"
  upgrade_by_launch $number
  assert_owners
done

scenario 'a reboot of all hosts'
reboot_all
for number in 1 2; do wait_for 30 prints true d $number inspect -f '{{.State.Running}}' db; done
assert_owners

scenario 'the name moves only by command'
d 1 stop -t 0 db >/dev/null
wait_for 20 has_warning 2 name-lost 'nothing can serve it'
assert_refused 'weave dns-add db@host3' run 3 db weave -v data:/data
quietly weave 3 dns-add db@host2
for number in 1 2 3; do wait_for 30 prints "$(address 2 db weave)" lookup $number client$number db; done
