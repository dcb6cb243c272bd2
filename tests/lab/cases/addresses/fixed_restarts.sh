#!/usr/bin/env bash
# Waiting for a fixed address does not use up the restarts of a service.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/fixed_ip.sh"

ADDRESS=10.90.0.53

# Creates the service `dns`, whose task ignores the stop signal.
deploy() { # SECONDS-TO-STOP
  linger=600 vip_service dns fixed 1 --container-label "$FIXED=$ADDRESS" --stop-grace-period "$1s" \
    --restart-delay 1s --restart-max-attempts "${attempts:-5}"
}
schedule_on() { # N
  d 1 node update --availability active "host$1" >/dev/null
  d 1 node update --availability pause "host$((3 - $1))" >/dev/null
}
is_serving_on() { has_running_tasks dns 1 && leads_to 1 $ADDRESS "$1" dns; } # N
assert_starts_at_first_attempt() { # N
  wait_for 60 is_serving_on "$1"
  assert_omits "$FIXED" d 1 service ps --no-trunc dns
}
redeploy() { # N SECONDS-TO-STOP
  schedule_on "$1"
  d 1 service rm dns >/dev/null
  deploy "$2"
}

fixed_up 2
schedule_on 1
deploy 45
assert_starts_at_first_attempt 1

scenario 'a stop that takes longer than Docker lets a task wait'
redeploy 1 10
wait_for 40 has_error dns 'already used by container dns.1.*stop_grace_period.*max_attempts'
wait_for 60 is_serving_on 1

scenario 'a redeployment with the default grace period, on the same host and on another'
redeploy 1 10
assert_starts_at_first_attempt 1
redeploy 2 1
assert_starts_at_first_attempt 2

scenario 'a quick reboot'
schedule_on 1
lab reboot 2
assert_starts_at_first_attempt 1

scenario 'a quick reboot, with the replacement on the same host'
redeploy 2 1
assert_starts_at_first_attempt 2
lab reboot 2
assert_starts_at_first_attempt 2

scenario 'an Engine that is killed'
schedule_on 1
lab dockerd 2 kill9
lab dockerd 2 start
assert_starts_at_first_attempt 1

scenario 'a predecessor that never stops does not keep the network blocked'
has_failed() { lab log 1 | grep "fatal task error.*used by container $stuck" | sed -n "$1p" | matches .; } # TIMES
attempts=0 redeploy 2 1
assert_starts_at_first_attempt 2
stuck=$(d 2 ps --filter name=^dns --format '{{.Names}}')
schedule_on 1
lab dockerd 2 kill9
wait_for 120 has_failed 3
# Full waits would take 200 seconds.
wait_for 20 has_failed 11
lab dockerd 2 start
wait_for 60 is_serving_on 1
