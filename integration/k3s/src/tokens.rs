//! The `k3s token` command, which manages bootstrap tokens and rotates the server token. A
//! bootstrap token is stored as a Secret, and admits agent nodes for a limited time.

use crate::client::server;
use crate::datastore::bootstrap;
use crate::layout::Layout;
use crate::options::cli::Parsed;
use crate::security::identity::Identity;
use crate::security::token::{Token, hash, is_bootstrap, random_hex};
use crate::security::{kubeconfig, passwd};
use crate::server_state::ServerState;
use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const TYPE: &str = "bootstrap.kubernetes.io/token";
const USAGE: &str = "usage-bootstrap-";
const GROUP: &str = "system:bootstrappers";

/// Runs `k3s token <verb>`.
///
/// # Errors
/// Fails if a token, a duration or `verb` is invalid, or if a request to the API or to the server
/// fails.
pub async fn command(verb: &str, flags: &Parsed) -> Result<()> {
    match verb {
        "generate" => println!("{}", generate()?),
        "rotate" => {
            let layout = Layout::new(flags.one("data-dir").unwrap_or_default());
            let remote = server(
                &layout,
                flags.one("server").unwrap_or_default(),
                flags.one("token"),
            )
            .await?;
            let body = serde_json::json!({"newToken": flags.one("new-token").unwrap_or_default()});
            remote
                .put("/v1-k3s/token", &body, Duration::from_secs(20))
                .await?;
            println!("Token rotated, restart k3s nodes with new token");
        }
        "create" | "delete" | "list" => {
            let path = Path::new(
                flags
                    .one("kubeconfig")
                    .unwrap_or("/etc/rancher/k3s/k3s.yaml"),
            );
            let api: Api<Secret> = Api::namespaced(kubeconfig::client(path).await?, "kube-system");
            match verb {
                "create" => println!("{}", create(&api, flags, &ca(path)?).await?),
                "delete" => delete(&api, &flags.rest).await?,
                _ => list(&api).await?,
            }
        }
        other => bail!("No help topic for '{other}'"),
    }
    Ok(())
}

fn generate() -> Result<String> {
    Ok(format!("{}.{}", random_hex(3)?, random_hex(8)?))
}

/// Returns the CA certificates that a kubeconfig trusts, as PEM.
fn ca(path: &Path) -> Result<Vec<u8>> {
    let file = kube::config::Kubeconfig::read_from(path)?;
    let cluster = file.clusters.into_iter().find_map(|named| named.cluster);
    let data = cluster
        .and_then(|cluster| cluster.certificate_authority_data)
        .context("the kubeconfig has no certificate authority")?;
    Ok(base64::engine::general_purpose::STANDARD.decode(data)?)
}

fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

async fn create(api: &Api<Secret>, flags: &Parsed, ca: &[u8]) -> Result<String> {
    let token = flags.rest.first().cloned().map_or_else(generate, Ok)?;
    let (id, secret) = match token.split_once('.') {
        Some(parts) if is_bootstrap(&token) => parts,
        _ => bail!(
            "the bootstrap token {token:?} was not of the form \"\\\\A([a-z0-9]{{6}})\\\\.([a-z0-9]{{16}})\\\\z\""
        ),
    };
    let mut groups = flags.comma_separated("groups");
    if groups.is_empty() {
        groups = vec![format!("{GROUP}:k3s:default-node-token")];
    }
    let mut usages = flags.comma_separated("usages");
    if usages.is_empty() {
        usages = vec!["signing".to_owned(), "authentication".to_owned()];
    }
    let mut data = BTreeMap::from([
        ("token-id".to_owned(), id.to_owned()),
        ("token-secret".to_owned(), secret.to_owned()),
        ("auth-extra-groups".to_owned(), groups.join(",")),
    ]);
    data.extend(
        flags
            .one("description")
            .map(|text| ("description".to_owned(), text.to_owned())),
    );
    let ttl = parse_ttl(flags.one("ttl").unwrap_or_default())?;
    if !ttl.is_zero() {
        data.insert(
            "expiration".to_owned(),
            (Timestamp::now() + ttl)
                .strftime("%Y-%m-%dT%H:%M:%SZ")
                .to_string(),
        );
    }
    data.extend(
        usages
            .iter()
            .map(|usage| (format!("{USAGE}{usage}"), "true".to_owned())),
    );
    let mut object = Secret {
        type_: Some(TYPE.to_owned()),
        string_data: Some(data),
        ..Secret::default()
    };
    object.metadata.name = Some(secret_name(id));
    match api.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {
            bail!("a token with id {id:?} already exists")
        }
        created => created?,
    };
    Ok(format!("K10{}::{token}", hash(ca)))
}

/// Parses a token TTL in Go's duration format, for example `24h0m0s`. `0` means that the token
/// never expires.
fn parse_ttl(text: &str) -> Result<SignedDuration> {
    if text == "0" {
        return Ok(SignedDuration::ZERO);
    }
    text.parse()
        .with_context(|| format!("could not parse {text:?} as duration value for flag ttl"))
}

async fn delete(api: &Api<Secret>, tokens: &[String]) -> Result<()> {
    if tokens.is_empty() {
        bail!("missing argument; 'token delete' is missing token");
    }
    for token in tokens {
        let id = token.split('.').next().unwrap_or_default();
        api.delete(&secret_name(id), &DeleteParams::default())
            .await
            .with_context(|| format!("failed to delete bootstrap token {id:?}"))?;
        println!("bootstrap token {id:?} deleted");
    }
    Ok(())
}

async fn list(api: &Api<Secret>) -> Result<()> {
    println!(
        "{:<10} {:<22} {:<24} {:<30} EXTRA GROUPS",
        "TOKEN", "EXPIRES", "USAGES", "DESCRIPTION"
    );
    for secret in api
        .list(&ListParams::default().fields(&format!("type={TYPE}")))
        .await?
    {
        let data = secret.data.unwrap_or_default();
        let get = |key: &str, absent: &str| text(&data, key).unwrap_or_else(|| absent.to_owned());
        let usages: Vec<&str> = data
            .keys()
            .filter_map(|key| key.strip_prefix(USAGE))
            .collect();
        println!(
            "{:<10} {:<22} {:<24} {:<30} {}",
            get("token-id", ""),
            get("expiration", "<never>"),
            usages.join(","),
            get("description", "<none>"),
            get("auth-extra-groups", "<none>"),
        );
    }
    Ok(())
}

fn text(data: &BTreeMap<String, ByteString>, key: &str) -> Option<String> {
    String::from_utf8(data.get(key)?.0.clone()).ok()
}

/// Returns the identity that a bootstrap token authenticates, or `None` if the token is unknown,
/// invalid or expired.
///
/// # Errors
/// Fails if the API request fails.
pub async fn authenticate_bootstrap_token(
    client: &Client,
    token: &str,
) -> Result<Option<Identity>> {
    if !is_bootstrap(token) {
        return Ok(None);
    }
    let Some((id, secret)) = token.split_once('.') else {
        return Ok(None);
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let Some(found) = api.get_opt(&secret_name(id)).await? else {
        return Ok(None);
    };
    let data = found.data.unwrap_or_default();
    let expired = text(&data, "expiration").is_some_and(|expiry| {
        expiry
            .parse::<Timestamp>()
            .is_ok_and(|expiry| expiry < Timestamp::now())
    });
    let valid = text(&data, "token-secret").as_deref() == Some(secret)
        && text(&data, "usage-bootstrap-authentication").as_deref() == Some("true")
        && !expired;
    Ok(valid.then(|| Identity {
        user: format!("system:bootstrap:{id}"),
        groups: vec![GROUP.to_owned()],
    }))
}

/// Rotates the server token to `new`, or to a random token if `new` is empty. This server
/// immediately accepts only the new token. The other servers accept the new token after a restart
/// with that token.
///
/// # Errors
/// Fails if `new` is not a valid server token, if a file cannot be written, or if etcd fails.
pub async fn rotate(state: &ServerState, new: &str) -> Result<()> {
    let secret = if new.is_empty() {
        random_hex(16)?
    } else {
        Token::secret(new)?
    };
    // The password file takes precedence over the passwords that were loaded at startup.
    let current = passwd::load(&state.layout).unwrap_or_else(|| state.passwords());
    let passwords = current.with_secret(secret);
    passwd::save(&state.layout, &passwords)?;
    passwd::write_tokens(&state.layout, &passwords)?;
    state.set_passwords(passwords.clone());
    match &state.etcd {
        Some(etcd) => bootstrap::replace(&state.layout, etcd.client(), &passwords.server).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_tokens_are_valid() {
        assert!(is_bootstrap(&generate().unwrap()));
    }

    #[test]
    fn parses_a_ttl_in_go_duration_format() {
        assert_eq!(
            parse_ttl("24h0m0s").unwrap(),
            SignedDuration::from_hours(24)
        );
        assert_eq!(parse_ttl("90s").unwrap(), SignedDuration::from_secs(90));
        assert!(parse_ttl("0").unwrap().is_zero());
        assert!(parse_ttl("soon").is_err());
    }
}
