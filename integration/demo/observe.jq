# Turns the NodeUpdates, the UpdateManager and the pods of the application into lines of the form KIND, KEY, NODE, TEXT, separated by tabs.
# A fact has the same kind and key in each poll. The input is an array of the three API responses.

def name: sub("[:=].*"; "");
def count: "\(length) package\(if length == 1 then "" else "s" end)";
def packages: if length <= 2 then map(name) | join(" and ") else count end;
def has_installed: any(.periods[]?; (.change | startswith("Install")) and .result != "ChangeRefused");
def has_rollback: any(.periods[]?; .change | IN("Rollback", "Fallback", "GuardRollback", "ManualRollback"));
def is_back_in_service: .phase == "Recovering" or (.next | length) == 0;
def summary: .message | split("\n")[0] | split(";")[0] | .[:100];

# Counts the sets of source packages that must be installed together. The members of a set require the same source packages.
def groups:
  (map({key: (.name | name), value: (.source // (.name | name))}) | from_entries) as $source
  | (reduce .[] as $build ({}; .[$source[$build.name | name]] += [$build.requires[]? | $source[name] // empty])) as $requires
  | def extend: [.[], $requires[.[]][]] | unique;
  [$requires | keys[] | [.] | until(. == extend; extend)] | unique | length;

. as [$updates, $manager, $pods]
| (
  $updates.items[] | .metadata.name as $node | .status.history[]?
  | if .failure == null then ["event", "\(.transaction)/end", $node, "passes its checks"]
    elif .rollback.outcome == "Succeeded" then ["event", "\(.transaction)/end", $node, "is healthy after the rollback"]
    else ["event", "\(.transaction)/end", $node, "ends its update with \(.failure.reason): \(.failure | summary)"]
    end
), (
  $manager.status.diagnosis.bans[]?.versions[] | ["ban", ., "-", .]
), (
  $updates.items[] | .metadata.name as $node
  | (.status.packages.available // [] | select(length > 0) | ["listing", length, $node, groups]),
    (.spec.watch // empty | select(.subject != "Report") | ["watch", .transaction, $node, "serves pods, and is watched"]),
    (
      .spec.brokenSince as $broken_since
      | .spec.transaction
      | if . == null then ["idle", "-", $node, "-"]
        else
          ["phase", "\(.id)/\(.phase)/\(.since)", $node, "\(.phase) \(.waitingFor // "")"],
          (select(has_installed) | [if .work == "Trial" then "trial" else "event" end, .id, $node, "installs \(.packages // [] | packages)"]),
          (select(has_rollback and .failure) | ["event", "\(.id)/rollback", $node, "rolls back (\(.failure | summary))"]),
          (select($broken_since) | ["event", "\(.id)/broken", $node, "is Broken"]),
          # The node of the last trial is uncordoned in Recovering.
          (
            select(.work == "Trial" and has_installed and (is_back_in_service | not))
            | [$pods.items[] | select(.spec.nodeName == $node and (.status.phase | IN("Succeeded", "Failed") | not))]
            | ["pods", "-", $node, length]
          )
        end
    )
)
| @tsv
