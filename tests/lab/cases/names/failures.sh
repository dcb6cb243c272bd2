#!/usr/bin/env bash
# Hosts are partitioned, killed and restarted under 200 queries per second. Once the mesh detects a
# failure, answers omit the unreachable addresses until the host returns.
. "$(dirname "$0")/../../lib/names.sh"
trust_underlay

dns_up 3
local_network 3 web 10.40
for number in 1 2 3; do dns_run $number c$number web --network-alias all --restart always; done
one=$(address 1 c1 web) two=$(address 2 c2 web) three=$(address 3 c3 web)
everybody="NOERROR $(printf '%s\n' "$one" "$two" "$three" | sort | paste -sd' ')"
nobody3="NOERROR $(printf '%s\n' "$one" "$two" | sort | paste -sd' ')"
for number in 1 2 3; do wait_for 5 prints "$everybody" dns_query $number all.weave.local; done

answers=$WORK/dns-answers
on 1 python3 "$CLIENTS/dns.py" watch "$(dns_server 1)" all.weave.local 200 1700 >"$answers" 2>"$WORK/dns-watch" &
watcher=$!
trap 'kill $watcher 2>/dev/null || true' EXIT

# Asserts that every response in the time range equals EXPECTED.
only() { # FROM TO EXPECTED
  awk -v from="$1" -v to="$2" -v want="$3" '
    $1 >= from && $1 < to { time = $1; $1 = ""; sub(/^ /, ""); n++; if ($0 != want) { bad++; print time ": " $0 } }
    END { print n " answers, " bad + 0 " wrong"; exit !(n > 0 && !bad) }' "$answers" >"$WORK/only" 2>&1 ||
    { tail -n 3 "$WORK/only"; fail "expected only '$3'"; }
  tail -n 1 "$WORK/only"
}

# Waits until host 1 omits host 3's address, then checks that it keeps doing so.
answers_without_host3() {
  local knows
  wait_for 2 prints "$nobody3" dns_query 1 all.weave.local
  # On a busy machine, older responses may be logged late.
  wait_for 2 has_written "$nobody3"
  knows=$(now_ms)
  sleep 3
  echo "host 1: $(only "$knows" "$(now_ms)" "$nobody3")"
}
has_written() { [[ $(tail -n 1 "$answers") == *" $1" ]]; }
answers_all() { prints "$everybody" dns_query "$1" all.weave.local; }
all_answer_all() { answers_all 1 && answers_all 2 && answers_all 3; }
assert_all_recover() { TIMEOUT=20 recovers 20 all_answer_all; }

scenario "host 3 is cut off"
lab cut 3
wait_for 10 has_connections 1 1
answers_without_host3
wait_for 5 prints "NOERROR $three" dns_query 3 all.weave.local
lab heal 3
assert_all_recover

scenario "records are added and removed during a partition"
dns_run 3 old web
wait_for 5 prints "NOERROR $(address 3 old web)" dns_query 1 old.weave.local
lab cut 3
wait_for 10 has_connections 1 1
d 3 rm -f old >/dev/null
dns_run 3 new web
weave 1 dns-add 203.0.113.1 -h meanwhile
lab heal 3
for number in 1 2 3; do
  wait_for 15 prints NXDOMAIN dns_query $number old.weave.local
  wait_for 15 prints "NOERROR $(address 3 new web)" dns_query $number new.weave.local
  wait_for 15 prints "NOERROR 203.0.113.1" dns_query $number meanwhile.weave.local
done
assert_all_recover

scenario "host 3 loses its power"
lab poweroff 3
wait_for 10 has_connections 1 1
answers_without_host3
lab poweron 3
wait_for 30 has_connections 1 2
wait_for 30 dns_serves 3
wait_for 30 d 3 exec c3 true
three=$(address 3 c3 web)
everybody="NOERROR $(printf '%s\n' "$one" "$two" "$three" | sort | paste -sd' ')"
assert_all_recover

scenario "host 2's daemon is killed"
begin=$(now_ms)
kill_daemon 2
wait_for 20 answers_all 2
wait_for 20 answers_all 1
echo "back after $(($(now_ms) - begin)) ms"
assert_all_recover

scenario "host 2's engine restarts"
lab dockerd 2 restart
wait_for 30 dns_serves 2
wait_for 30 d 2 exec c2 true
two=$(address 2 c2 web)
everybody="NOERROR $(printf '%s\n' "$one" "$two" "$three" | sort | paste -sd' ')"
assert_all_recover

kill -0 $watcher || fail "the query generator exited: $(cat "$WORK/dns-watch")"
kill $watcher
echo "$(wc -l <"$answers") answers on host 1"
if grep -v -m 3 NOERROR "$answers"; then fail "host 1 did not always answer"; fi
