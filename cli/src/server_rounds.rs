//! Work on all servers of a running cluster, one after the other: they are asked first, all
//! of them, and the holder of the VIP has its turn last.

use cluster::file::HostSpec;
use engine::{Error, EventReporter, Result};
use fleet::protocol::NodeJob;
use fleet::token::TokenJob;
use lifecycle::token_rotation::TokenSurvey;
use serde::de::DeserializeOwned;

use crate::remote::{RemoteHosts, at_host, parse_answer};

/// Hint for a failure in the middle.
pub const AGAIN: &str = "run the same command again: it goes on where it was";

/// A server of the file that has answered.
pub struct SurveyedServer<'a> {
    /// The server.
    pub spec: &'a HostSpec,
    /// Answer of the server.
    pub survey: TokenSurvey,
}

/// Gives a host a job, and reads its answer.
///
/// # Errors
/// Those of the host, with its name.
pub async fn ask<T: DeserializeOwned>(
    remote: &RemoteHosts,
    spec: &HostSpec,
    job: NodeJob,
) -> Result<T> {
    let answer = remote.run_job(spec, job, &EventReporter::default()).await;
    parse_answer(answer).map_err(|e| at_host(&spec.host.to_string(), e))
}

/// All servers of the cluster, the holder of the VIP last. All must be there before anything
/// begins. `otherwise`: what would become of one that does not take part.
///
/// # Errors
/// When one does not answer, or is not in the file.
pub async fn survey_servers<'a>(
    remote: &'a RemoteHosts,
    otherwise: &str,
) -> Result<Vec<SurveyedServer<'a>>> {
    let asked = remote.cluster.servers().map(async |spec| {
        let survey = ask(remote, spec, NodeJob::Token(TokenJob::Survey)).await?;
        Ok::<_, Error>(SurveyedServer { spec, survey })
    });
    let mut servers: Vec<SurveyedServer<'_>> =
        futures::future::try_join_all(asked).await.map_err(|e| {
            e.hint(format!(
                "nothing was changed: {otherwise}; remove it if it is gone for ever: smartup \
                 remove -f FILE HOST"
            ))
        })?;
    let unlisted = servers
        .iter()
        .flat_map(|server| &server.survey.servers)
        .find(|name| !servers.iter().any(|server| server.survey.node == **name));
    if let Some(name) = unlisted {
        return Err(Error::refused(format!(
            "{name} is a server of the cluster, and not in the file"
        ))
        .hint(format!(
            "nothing was changed: {otherwise}; add it to the file, or remove it from the cluster"
        )));
    }
    servers.sort_by_key(|server| server.survey.holds_vip);
    Ok(servers)
}

/// Restarts k3s on one server after the other.
///
/// # Errors
/// When etcd does not bear it, or k3s does not work afterwards; then the others are left as they
/// are.
pub async fn restart_servers(remote: &RemoteHosts, servers: &[SurveyedServer<'_>]) -> Result<()> {
    for server in servers {
        anstream::eprintln!("{}: restarting k3s", server.spec.host);
        ask::<()>(remote, server.spec, NodeJob::Token(TokenJob::Restart))
            .await
            .map_err(|e| e.hint(AGAIN))?;
    }
    Ok(())
}
