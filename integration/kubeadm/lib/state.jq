# Combines the API's responses $nodes, $updates and $manager. Each node has the spec and the status of its NodeUpdate.
# There are no nodes while the API is unavailable.

def parse($kind): (try fromjson catch {}) | if .kind == $kind then . else {} end;

($updates | parse("NodeUpdateList") | INDEX(.items[]?; .metadata.name)) as $of_node
| {
  manager: ($manager | parse("UpdateManager")),
  nodes: (
    $nodes | parse("NodeList") | INDEX(.items[]?; .metadata.name)
    | map_values(
      {cordoned: (.spec.unschedulable == true), ready: any(.status.conditions[]?; .type == "Ready" and .status == "True")}
      + ($of_node[.metadata.name] | {spec, status})
    )
  )
}
