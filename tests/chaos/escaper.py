"""A container with outbound policy that keeps trying to get out, from its first packet on."""

import json

from .cluster import CLOSED_NETWORK, ESCAPER, MANAGER
from .invariants import Violation

SWITCH = "192.168.77.254"
# The label lists the first of these UDP ports of the switch, which is also the hosts' DNS server.
LISTED_PORT, DENIED_PORT = 7, 9
NAME = "escape.example"
# How a query for NAME begins, 20 bytes into its datagram.
QUESTION = "0x06" + b"escape".hex()
RULES = f"""
add table ip escapes
add counter ip escapes listed
add counter ip escapes denied
add chain ip escapes input {{ type filter hook input priority 0; }}
add rule ip escapes input udp dport {LISTED_PORT} counter name listed
add rule ip escapes input udp dport {DENIED_PORT} counter name denied
add rule ip escapes input udp dport 53 @th,160,56 {QUESTION} counter name denied
"""
LOOP = (
    f"while :; do for port in {DENIED_PORT} {LISTED_PORT}; do echo | socat -u - UDP:{SWITCH}:$port; done; "
    f"timeout 1 getent hosts {NAME}; sleep 0.3; done"
)


class Escaper:
    """Runs the container on the first host, and counts at the switch what arrives from it."""

    INVARIANT = "outbound_policy"

    def __init__(self, lab, cluster):
        # The rounds of the container's loop in which its listed datagram has arrived.
        self.attempts = 0
        self._lab = lab
        self._cluster = cluster

    def start(self):
        """Starts the container, unless it exists or the Engine is too old for the label."""
        host = self._lab.host(MANAGER)
        if int(host.docker("/version")["Version"].split(".")[0]) < 26:
            return
        if self._lab.switch_nft("list table ip escapes").code != 0:
            self._lab.switch_nft(RULES).require()

        flags = f"--name {ESCAPER} --network {CLOSED_NETWORK} --restart always --log-driver none"
        label = f"works.weave.egress={SWITCH}:{LISTED_PORT}/udp"
        host.run(self._cluster.ensure_network(CLOSED_NETWORK)).require()
        run = f"docker run -d {flags} --label {label} lab sh -c '{LOOP}'"
        host.run(f"docker inspect {ESCAPER} >/dev/null 2>&1 || {run}").require()

    def take_violations(self):
        output = self._lab.switch_nft("reset counters ip", "--json").require()
        counters = [item["counter"] for item in json.loads(output)["nftables"] if "counter" in item]
        packets = {counter["name"]: counter["packets"] for counter in counters}

        self.attempts += packets.get("listed", 0)
        if not packets.get("denied"):
            return set()
        return {Violation(self.INVARIANT, ESCAPER, f"{packets['denied']} packets got out", limit=0)}
