//! Tests of the probes that run before an update starts.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_early_probes_of_an_agent_node_end_if_its_update_does_not_start() {
    let (api, cluster) = cluster(&[("h1", None)], &json!({}));
    let mut executor = new_executor(&api);
    let decided = NodeDecisions {
        early_probes: ["h1".to_owned()].into(),
        ..decisions([])
    };
    executor
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;

    for expected in [&["h1"][..], &[]] {
        tokio::time::advance(Duration::from_secs(15)).await;
        executor.decide_next(&cluster, &[], now()).await;
        assert_eq!(executor.early_probes.nodes(), expected);
    }
}
