# Turns the result of state.jq into one line for each node: the name, the activity, and the failure of an update that started after $since.

.nodes | to_entries[] | .key as $name | .value | .spec.transaction as $transaction
| [
  $name,
  (
    [
      (select(.cordoned) | "cordoned"),
      (select(.ready | not) | "not Ready"),
      ($transaction.phase // "idle"),
      ($transaction.waitingFor // empty | .[:100])
    ]
    | join(", ")
  ),
  ([$transaction, .status.history[]? | select(.startedAt >= $since) | .failure // empty | "\(.reason): \(.message)"][0] // "")
]
| @tsv
