"""Pushes an image to the lab's registry, with the test image's files from standard input.

Usage: push_image.py NAME shared|own ARCHITECTURE=LABELS...

Each argument adds a manifest, whose LABELS are a JSON object. With `shared`, its layer is that of the
test image in another compression, so that a pull skips the blob. With `own`, the layer is new.
"""

import gzip
import hashlib
import io
import json
import sys
import tarfile
import urllib.request

OCI = "application/vnd.oci.image."
name, layer_kind, *variants = sys.argv[1:]
repository = f"http://127.0.0.1:5000/v2/{name}"
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def put(url, kind, data):
    opener.open(urllib.request.Request(url, data, {"Content-Type": OCI + kind}, method="PUT"))
    return {"mediaType": OCI + kind, "digest": digest(data), "size": len(data)}


def put_blob(kind, data):
    upload = opener.open(f"{repository}/blobs/uploads/", b"").headers["Location"]
    return put(f"{upload}&digest={digest(data)}", kind, data)


def put_document(kind, fields, tag=None):
    data = json.dumps({"schemaVersion": 2, "mediaType": OCI + kind, **fields}).encode()
    return put(f"{repository}/manifests/{tag or digest(data)}", kind, data)


files = io.BytesIO(tarfile.open(fileobj=io.BytesIO(sys.stdin.buffer.read())).extractfile("layer.tar").read())
if layer_kind == "own":
    with tarfile.open(fileobj=files, mode="a") as archive:
        archive.addfile(tarfile.TarInfo(name))
layer = put_blob("layer.v1.tar+gzip", gzip.compress(files.getvalue(), 1))

manifests = []
for variant in variants:
    architecture, labels = variant.split("=", 1)
    platform = {"os": "linux", "architecture": architecture}
    config = {
        **platform,
        "rootfs": {"type": "layers", "diff_ids": [digest(files.getvalue())]},
        "config": {"Env": ["PATH=/usr/bin:/bin"], "Cmd": ["/bin/idle"], "Labels": json.loads(labels)},
    }
    fields = {"config": put_blob("config.v1+json", json.dumps(config).encode()), "layers": [layer]}
    manifests.append({**put_document("manifest.v1+json", fields), "platform": platform})
put_document("index.v1+json", {"manifests": manifests}, "latest")
