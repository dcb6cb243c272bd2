#!/usr/bin/env bash
# A Compose project on two hosts, whose Engines have DNS servers of their own.
. "$(dirname "$0")/../../lib/hosts.sh"
. "$LIB/egress.sh"
trust_underlay

lab_up 2
internet_up
lab dockerd 1 restart --dns $CLIENT
on 2 sh -c "echo '{\"dns\": [\"$CLIENT\"]}' >/etc/docker/daemon.json"
lab dockerd 2 restart
router nft delete table ip names
plugin_up 2

mkdir -p "$WORK/examples"
cat >"$WORK/examples/compose.yaml" <<END
name: shop
services:
  app:
    image: lab
    labels: {$EGRESS: "api.example:7000"}
    networks: [default, back]
networks:
  default:
    driver: $PLUGIN
    internal: true
    ipam: {driver: "$PLUGIN", config: [{subnet: 10.90.0.0/16}]}
  back:
    driver: $PLUGIN
    internal: true
    ipam: {driver: "$PLUGIN", config: [{subnet: 10.91.0.0/16}]}
END
for number in 1 2; do
  typed_in_examples $number 'docker compose up -d'
  wait_for 10 connects $number shop-app-1 TCP4:api.example:7000
  assert_prohibited $number shop-app-1 TCP:$EVIL:7000
  assert_unknown $number shop-app-1 x.evil.example
done
reaches 1 shop-app-1 "$(address 2 shop-app-1 shop_default)"
assert_nothing_got_out
