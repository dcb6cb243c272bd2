#!/usr/bin/env python3
"""Prints the responses of Docker's embedded DNS server, in a form that can be compared.

compare_dns.py NAME... Each NAME is queried for several types, over UDP with and without EDNS, and
over TCP. An address is looked up in reverse. The output omits the TTLs and the order of the records.
"""
import ipaddress
import struct
import sys

import dns

for argument in sys.argv[1:]:
    try:
        name, kinds = ipaddress.ip_address(argument).reverse_pointer, ["PTR"]
    except ValueError:
        name, kinds = argument, ["A", "AAAA", "MX", "TXT"]
    for kind in kinds:
        for over, edns in ("udp", 0), ("udp", 1232), ("tcp", 0):
            response = dns.exchange("127.0.0.11", dns.query(name, kind, edns), over)
            code, data, _ = dns.read(response)
            header = "flags %04x, counts %d %d %d %d" % struct.unpack(">5H", response[2:12])
            print(argument, kind, over, edns, code, header, *sorted(data))
