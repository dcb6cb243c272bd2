"""Calls the plugin as Docker does for short projects, each with a network that has a unique name.

usage: projects.py COUNT
"""

import glob
import http.client
import json
import secrets
import socket
import sys
import time

# A real CI host has few projects at a time, so they must not pile up faster than this.
PAUSE_SECONDS = 0.05


def connect():
    plugin = http.client.HTTPConnection("plugin")
    plugin.sock = socket.socket(socket.AF_UNIX)
    plugin.sock.connect(glob.glob("/run/docker/plugins/*/weave*.sock")[0])
    return plugin


def call(plugin, method, **request):
    plugin.request("POST", f"/{method}", json.dumps(request))
    response = json.load(plugin.getresponse())
    assert not response.get("Err") and not response.get("Error"), (method, response)
    return response


def run_project(plugin):
    network = secrets.token_hex(32)
    options = {"works.weave.network": f"build-{network[:12]}"}
    pool = call(plugin, "IpamDriver.RequestPool", AddressSpace="weavelocal", Options=options)
    data = {"AddressSpace": "weavelocal", "Pool": pool["Pool"], "Gateway": pool["Pool"]}
    call(plugin, "NetworkDriver.CreateNetwork", NetworkID=network, IPv4Data=[data])

    granted = call(plugin, "IpamDriver.RequestAddress", PoolID=pool["PoolID"])
    for address in granted["Address"], pool["Pool"]:
        call(plugin, "IpamDriver.ReleaseAddress", PoolID=pool["PoolID"], Address=address.split("/")[0])

    call(plugin, "IpamDriver.ReleasePool", PoolID=pool["PoolID"])
    call(plugin, "NetworkDriver.DeleteNetwork", NetworkID=network)


def main(count):
    plugin = connect()
    for _ in range(count):
        run_project(plugin)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    main(int(sys.argv[1]))
