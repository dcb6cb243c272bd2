"""Writes the third-party notices and the CycloneDX SBOM for the binary of one architecture.

Usage: third_party.py amd64|arm64 NOTICES SBOM

Both describe what this checkout and this machine's toolchain put into the static binary: the crates,
including procedural macros, the Rust standard library, glibc and GCC's runtime library.
"""

import html
import json
import os
import re
import subprocess
import sys
import tomllib
import uuid
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path

from cyclonedx.model import ExternalReference, ExternalReferenceType, HashAlgorithm, HashType, XsUri
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.license import LicenseExpression
from cyclonedx.output.json import JsonV1Dot6
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL

CPUS = {"amd64": "x86_64", "arm64": "aarch64"}
LICENCE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
COMMON_LICENCES = Path("/usr/share/common-licenses")


@dataclass
class Package:
    purl: PackageURL
    licence: str  # an SPDX expression
    texts: list[str]
    repository: str | None = None
    sha256: str | None = None
    dependencies: set[PackageURL] = field(default_factory=set)


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def read(path):
    return path.read_text(encoding="utf-8", errors="replace").strip()


def rust_docs():
    return Path(output("rustc", "--print", "sysroot")) / "share/doc/rust"


def licence_texts(crate, licence):
    """Returns the crate's licence files, including those of the code that it vendors."""
    files = Path(crate["manifest_path"]).parent.rglob("*")
    found = [path for path in files if LICENCE_FILE.match(path.name) and path.is_file() and path.suffix != ".rs"]
    if not found:
        # Some crates only name their licence. The toolchain has the standard texts.
        found = [path for path in (rust_docs() / "licenses").glob("*.txt") if path.stem in licence.split()]
    if not found:
        sys.exit(f"release: crate {crate['name']} has no licence file, and there is no standard text for {licence}")
    return [read(path) for path in sorted(found)]


def crates(target):
    """Returns the project, followed by the crates that are compiled into its binary."""
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    manifests = {(crate["name"], crate["version"]): crate for crate in metadata["packages"]}
    locked = tomllib.loads(read(Path("Cargo.lock")))["package"]
    checksums = {(crate["name"], crate["version"]): crate.get("checksum") for crate in locked}

    # The graph in the metadata would include the features that only tests enable.
    selection = "--package=weave-net", "--edges=normal", f"--target={target}"
    tree = output("cargo", "tree", "--locked", *selection, "--prefix=depth", "--format= {p}")
    packages, ancestors = {}, []
    for line in tree.splitlines():
        depth, name, version = line.split()[:3]
        key = name, version.removeprefix("v")
        del ancestors[int(depth) :]
        # The workspace's other crates are part of the project.
        if ancestors and manifests[key]["source"] is None:
            ancestors.append(ancestors[0])
            continue

        if key not in packages:
            crate = manifests[key]
            # Old manifests write "MIT/Apache-2.0".
            licence = re.sub(r" */ *", " OR ", crate["license"])
            texts = licence_texts(crate, licence) if ancestors else []
            purl = PackageURL("cargo", name=name, version=crate["version"])
            packages[key] = Package(purl, licence, texts, crate["repository"], checksums[key])
        if ancestors:
            ancestors[-1].dependencies.add(packages[key].purl)
        ancestors.append(packages[key])
    return list(packages.values())


def standard_library():
    version = output("rustc", "--version").split()[1]
    page = read(rust_docs() / "COPYRIGHT-library.html")
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page))).strip()
    return Package(PackageURL("generic", name="rust-std", version=version), "MIT OR Apache-2.0", [text])


def system_library(gcc, archive, licence, licence_file):
    """Describes the Debian package that provides a static library."""
    path = Path(output(gcc, f"-print-file-name={archive}")).resolve()
    owner = output("dpkg-query", "--search", path).split(": ")[0]
    name, version = output("dpkg-query", "--show", "--showformat=${Package} ${Version}", owner).split()
    texts = [read(Path("/usr/share/doc") / name / "copyright"), read(COMMON_LICENCES / licence_file)]
    return Package(PackageURL("deb", "debian", name, version), licence, texts)


def notices(project, packages):
    """Lists the packages, and then each distinct text once."""
    users = {}
    lines = [
        f"Third-party notices for Weave Net {project.purl.version}",
        "",
        "The weave binary is statically linked and contains the following software. It includes the GNU",
        "C Library, whose source is in Debian's glibc source package of the version below. To use a",
        "modified library, build Weave Net from source as CONTRIBUTING.md describes.",
        "",
    ]
    for package in packages:
        title = f"{package.purl.name} {package.purl.version}"
        lines.append(f"{title}: {package.licence}" + (f" <{package.repository}>" if package.repository else ""))
        for text in dict.fromkeys(package.texts):
            users.setdefault(text, []).append(title)
    for text, titles in users.items():
        lines += ["", "=" * 100, *titles, "=" * 100, "", text]
    return "\n".join(lines) + "\n"


def component(package, kind):
    result = Component(
        type=kind,
        name=package.purl.name,
        version=package.purl.version,
        purl=package.purl,
        bom_ref=str(package.purl),
        licenses=[LicenseExpression(package.licence)],
    )
    if package.sha256:
        result.hashes.add(HashType(alg=HashAlgorithm.SHA_256, content=package.sha256))
    if package.repository:
        result.external_references.add(ExternalReference(type=ExternalReferenceType.VCS, url=XsUri(package.repository)))
    return result


def sbom(project, packages, target):
    """Returns a CycloneDX 1.6 document that has been validated against the schema."""
    components = {package.purl: component(package, ComponentType.LIBRARY) for package in packages}
    # The serial number and the timestamp are derived from the input, so that builds are reproducible.
    timestamp = datetime.fromtimestamp(int(os.environ["SOURCE_DATE_EPOCH"]), timezone.utc)
    identity = " ".join(map(str, [project.purl, target, timestamp, *components]))
    bom = Bom(components=components.values(), serial_number=uuid.uuid5(uuid.NAMESPACE_URL, identity))
    bom.metadata.timestamp = timestamp
    bom.metadata.component = components[project.purl] = component(project, ComponentType.APPLICATION)
    for package in [project, *packages]:
        bom.register_dependency(components[package.purl], [components[purl] for purl in package.dependencies])
    document = JsonV1Dot6(bom).output_as_string(indent=2)
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(document):
        sys.exit(f"release: the SBOM violates the CycloneDX schema: {error}")
    return document + "\n"


def main(arch, notices_path, sbom_path):
    target, gcc = f"{CPUS[arch]}-unknown-linux-gnu", f"{CPUS[arch]}-linux-gnu-gcc"
    project, *packages = crates(target)
    toolchain = [
        standard_library(),
        system_library(gcc, "libc.a", "LGPL-2.1-or-later", "LGPL-2.1"),
        system_library(gcc, "libgcc_eh.a", "GPL-3.0-or-later WITH GCC-exception-3.1", "GPL-3"),
    ]
    project.dependencies.update(package.purl for package in toolchain)
    packages = sorted(packages, key=lambda package: str(package.purl)) + toolchain
    Path(notices_path).write_text(notices(project, packages), encoding="utf-8")
    Path(sbom_path).write_text(sbom(project, packages, target), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
