"""Prints what the daemon on this host holds, as lines of NAME VALUE. Sizes are in bytes."""

import glob
import json
import os
import re
import subprocess
import time
import urllib.request
from pathlib import Path

KERNEL_LISTINGS = {
    "links": "ip -o link",
    "fdb_entries": "bridge fdb",
    "routes": "ip route show table all",
    "rules": "nft --terse --stateless list ruleset",
}


def get(path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(f"http://127.0.0.1:6782{path}", timeout=120).read()


def process_usage():
    pid = subprocess.check_output(["pgrep", "-f", "^/weave plugin [^ ]"], text=True).split()[0]
    process = Path("/proc", pid)

    # The smallest sample has no request in progress.
    heaps = []
    for _ in range(4):
        heaps.append(json.loads(get("/report?only=plugin"))["heap_bytes"])
        time.sleep(0.3)

    return {
        "heap": min(heaps),
        "rss_anon": int(re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())[1]) * 1024,
        "written": re.search(r"^write_bytes: (\d+)", (process / "io").read_text(), re.M)[1],
        "descriptors": len(os.listdir(process / "fd")),
        "files": sum(1 for top in ("/var/lib/weave", "/run/weave") for _ in Path(top).rglob("*")),
    }


def kernel_usage():
    namespaces = glob.glob("/run/netns/weave*")
    prefixes = [[]] + [["nsenter", f"--net={path}"] for path in namespaces]

    usage = {"namespaces": len(namespaces)}
    for name, command in KERNEL_LISTINGS.items():
        # A gateway's namespace may have been removed since.
        listings = [subprocess.run(prefix + command.split(), capture_output=True) for prefix in prefixes]
        usage[name] = sum(listing.stdout.count(b"\n") for listing in listings)
    return usage


def mesh_usage():
    report = json.loads(get("/report"))
    return {
        "ipam_report": len(json.dumps(report["ipam"])),
        "ring_subnets": len(report["ipam"]["subnets"]),
        "records": sum(peer["records"] for peer in report["mesh"]["peers"]),
        "warnings": len(report["warnings"]),
        "series": sum(not line.startswith(b"#") for line in get("/metrics").splitlines()),
    }


if __name__ == "__main__":
    for name, value in (process_usage() | kernel_usage() | mesh_usage()).items():
        print(name, value)
