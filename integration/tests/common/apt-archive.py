"""apt-archive.py MANAGER

Runs in a disposable Debian root file system. Records every package of the security suite as
installed in an older version, and compares the fixes that the `manager` binary lists with the
package indexes and with unattended-upgrades.
"""
import glob
import json
import subprocess
import sys
import time

import apt_pkg

STATUS = "/var/lib/dpkg/status"


def run(*argv):
    return subprocess.check_output(argv, text=True)


def newest(pattern):
    """Returns the record of the newest version of each package in the matching files."""
    records = {}
    for path in glob.glob(pattern):
        for section in apt_pkg.TagFile(path):
            record = {key: section.get(key) for key in ("Package", "Version", "Architecture", "Multi-Arch", "Provides")}
            known = records.get(record["Package"])
            if not known or is_newer(record["Version"], known["Version"]):
                records[record["Package"]] = record
    return records


def is_newer(a, b):
    return apt_pkg.version_compare(a, b) > 0


def record_as_installed(records):
    """Omits the dependencies and conflicts, because no real host can have all of these packages."""
    with open(STATUS, "w") as status:
        for record in records.values():
            status.writelines(f"{key}: {value}\n" for key, value in record.items() if value)
            status.write("Status: install ok installed\nMaintainer: lab\nDescription: lab\n\n")


class Selected(BaseException):
    """Ends the dry run before it downloads the packages."""


def unattended_selection(installable):
    """Returns an upper bound of the packages that `unattended-upgrade --dry-run` selects.

    The unchanged tool resolves all earlier packages again after each conflict, which is too slow
    for a whole suite. Here, the tool resolves each package alone, and only if smartup would not
    install the package.
    """
    with open("/usr/bin/unattended-upgrade") as file:
        definitions, condition, main = file.read().rpartition('if __name__ == "__main__":')
    tool = {"__name__": "__main__"}
    exec(definitions, tool)
    resolve, calculate = tool["try_to_upgrade"], tool["calculate_upgradable_pkgs"]

    def resolve_alone(package, selected, cache):
        if package.name in installable:
            selected.append(package)
        elif package.name in security:
            alone = []
            resolve(package, alone, cache)
            selected.extend(alone)

    def calculate_and_stop(*arguments):
        raise Selected({package.name for package in calculate(*arguments)})

    tool.update(try_to_upgrade=resolve_alone, calculate_upgradable_pkgs=calculate_and_stop)
    sys.argv = ["unattended-upgrade", "--dry-run"]
    apt_pkg.config["Unattended-Upgrade::Allow-APT-Mark-Fallback"] = "false"
    try:
        exec(condition + main, tool)
    except Selected as selected:
        return selected.args[0]
    except SystemExit:
        sys.exit("unattended-upgrade exited without selecting packages")


def fixes(upgrades):
    """Returns the newest version of each package that is listed as a security fix."""
    return dict(upgrade["package"].split("=") for upgrade in upgrades if upgrade["security"] is not None)


apt_pkg.init()
run("apt-get", "-o", "APT::Update::Error-Mode=any", "update")
security = newest("/var/lib/apt/lists/*-security_main_binary-*_Packages")
overall = newest("/var/lib/apt/lists/*_Packages")
assert len(security) > 500, f"the security suite has only {len(security)} packages"
older = {name: record | {"Version": record["Version"] + "~old"} for name, record in security.items()}
record_as_installed(newest(STATUS) | older)

start = time.monotonic()
listing = json.loads(run(sys.argv[1], "apt", "available"))
middle = time.monotonic()
installable = fixes(listing["upgrades"])
selected = unattended_selection(installable)
reported = installable | fixes(entry["upgrade"] for entry in listing["blocked"])
superseded = [name for name in security if is_newer(overall[name]["Version"], security[name]["Version"])]
print(f"indexes: {len(security)} fixes, of which {len(superseded)} have a newer ordinary version")
print(f"smartup: {len(reported)} fixes, {len(installable)} installable, in {middle - start:.0f} s")
print(f"unattended-upgrade: at most {len(selected)} fixes in {time.monotonic() - middle:.0f} s")

assert not listing["unreachable"], listing["unreachable"]
assert reported.keys() == security.keys(), f"missing or false fixes: {reported.keys() ^ security.keys()}"
too_old = [name for name in security if is_newer(security[name]["Version"], reported[name])]
assert not too_old, f"the listed versions lack the newest fix: {too_old}"
assert len(selected) > len(security) / 2, "unattended-upgrade must select most fixes"
assert selected <= installable.keys(), f"only unattended-upgrade installs {selected - installable.keys()}"
