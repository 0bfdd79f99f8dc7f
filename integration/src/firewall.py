# Prints the runtime and permanent configuration of firewalld as a JSON object, which maps the name of each
# part to the non-empty settings of that part. A single process reads everything, because each firewall-cmd
# call takes 0.2 s.
import json

from firewall.client import FirewallClient

client = FirewallClient()
permanent = client.config()
parts = {"default zone": client.getDefaultZone()}


def record(name, settings):
    normalized = {}
    for key, value in settings.getSettingsDict().items():
        if value and key not in ("short", "description"):
            # firewalld returns sets in an arbitrary order.
            normalized[key] = sorted(value) if isinstance(value, list) else value
    parts[name] = json.dumps(normalized, sort_keys=True)


for zone in client.getZones():
    record(f"runtime zone {zone}", client.getZoneSettings(zone))
for zone in permanent.getZoneNames():
    record(f"permanent zone {zone}", permanent.getZoneByName(zone).getSettings())
for policy in client.getPolicies():
    record(f"runtime policy {policy}", client.getPolicySettings(policy))
for policy in permanent.getPolicyNames():
    record(f"permanent policy {policy}", permanent.getPolicyByName(policy).getSettings())
parts["runtime direct"] = json.dumps(sorted(client.getAllRules()))
parts["permanent direct"] = json.dumps(sorted(permanent.direct().getAllRules()))
print(json.dumps(parts))
