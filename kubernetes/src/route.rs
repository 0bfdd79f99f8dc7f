//! The route from a command to the Kubernetes API: a kubeconfig, and optionally a tunnel or a proxy.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube::client::ClientBuilder;
use kube::config::{AuthInfo, Cluster, KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use system::{Context as _, Error, Result, user_input};

use crate::transport::api_proxy::ApiProxy;
use crate::transport::kube_client::{ApiService, client_builder};

/// The read timeout for a single request of a command.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout for a watch. The value exceeds the default duration of a watch request in kube,
/// which is 290s.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(300);

/// Describes a kubeconfig context for a confirmation prompt. `context` overrides the current
/// context of the files in `paths`.
///
/// # Errors
/// Fails if a kubeconfig is unreadable, or if no context is selected.
pub fn describe_context(paths: &[PathBuf], context: Option<&str>) -> Result<String> {
    let kubeconfig = read_kubeconfigs(paths, context)?;
    let context = kubeconfig.current_context.unwrap_or_default();
    Ok(format!("context {context} in {}", join_paths(paths)))
}

fn join_paths(paths: &[PathBuf]) -> String {
    let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    paths.join(":")
}

/// Merges kubeconfig files like kubectl: the first file that sets a value wins, and missing files
/// are skipped. `context` overrides the current context.
#[expect(
    clippy::disallowed_methods,
    reason = "the files are those of the user, and not of a host"
)]
fn read_kubeconfigs(paths: &[PathBuf], context: Option<&str>) -> Result<Kubeconfig> {
    let mut merged = Kubeconfig {
        current_context: context.map(str::to_owned),
        ..Kubeconfig::default()
    };

    let all_missing = !paths.iter().any(|path| path.exists());
    for path in paths.iter().filter(|path| all_missing || path.exists()) {
        let unreadable = || Error::invalid(format!("cannot read kubeconfig {}", path.display()));
        let invalid = |error: KubeconfigError| {
            // The other lines of a syntax error quote the file, which contains credentials.
            let message = error.to_string();
            unreadable().because(message.lines().next().unwrap_or_default().to_owned())
        };
        let text = user_input::read_text(path).map_err(|e| unreadable().because(e))?;

        let mut next = Kubeconfig::from_yaml(&text).map_err(invalid)?;
        resolve_paths(&mut next, path.parent().unwrap_or(Path::new("")));
        next.current_context = next.current_context.filter(|name| !name.is_empty());
        merged = merged.merge(next).map_err(invalid)?;
    }

    if merged.current_context.is_none() {
        let message = format!("kubeconfig {} has no current context", join_paths(paths));
        return Err(Error::invalid(message).hint("pass `--context NAME`"));
    }
    Ok(merged)
}

/// Makes the relative paths of a kubeconfig start at `directory`. `Kubeconfig::read_from` does the
/// same, but has no size limit.
fn resolve_paths(kubeconfig: &mut Kubeconfig, directory: &Path) {
    let mut paths: Vec<&mut String> = Vec::new();
    for named in &mut kubeconfig.clusters {
        if let Some(cluster) = &mut named.cluster {
            paths.extend(cluster.certificate_authority.as_mut());
        }
    }
    for named in &mut kubeconfig.auth_infos {
        let Some(user) = &mut named.auth_info else {
            continue;
        };
        paths.extend(user.client_certificate.as_mut());
        paths.extend(user.client_key.as_mut());
        paths.extend(user.token_file.as_mut());

        // A command without a directory comes from $PATH.
        let command = user.exec.as_mut().and_then(|exec| exec.command.as_mut());
        paths.extend(command.filter(|command| command.contains('/')));
    }

    for path in paths {
        *path = directory.join(path.as_str()).display().to_string();
    }
}

fn current_context(kubeconfig: &Kubeconfig) -> Option<&kube::config::Context> {
    let name = kubeconfig.current_context.as_ref()?;
    let named = kubeconfig.contexts.iter().find(|c| c.name == *name)?;
    named.context.as_ref()
}

fn current_cluster(kubeconfig: &Kubeconfig) -> Option<&Cluster> {
    let name = &current_context(kubeconfig)?.cluster;
    let named = kubeconfig.clusters.iter().find(|c| c.name == *name)?;
    named.cluster.as_ref()
}

fn current_user(kubeconfig: &Kubeconfig) -> Option<&AuthInfo> {
    let name = current_context(kubeconfig)?.user.as_ref()?;
    let named = kubeconfig.auth_infos.iter().find(|u| u.name == *name)?;
    named.auth_info.as_ref()
}

fn proxy_url(kubeconfig: &Kubeconfig) -> Option<String> {
    let url = current_cluster(kubeconfig)?.proxy_url.clone();
    url.filter(|url| !url.is_empty())
}

/// Fails if a file of the current context exceeds the size limit, because kube reads any size. Leaves
/// all other errors to kube, and skips a pipe, which can be read only once.
#[expect(
    clippy::disallowed_methods,
    reason = "the files are those of the user, and not of a host"
)]
fn check_file_sizes(kubeconfig: &Kubeconfig) -> Result<()> {
    let mut paths: Vec<&String> = Vec::new();
    if let Some(cluster) = current_cluster(kubeconfig) {
        paths.extend(cluster.certificate_authority.as_ref());
    }
    if let Some(user) = current_user(kubeconfig) {
        paths.extend(user.client_certificate.as_ref());
        paths.extend(user.client_key.as_ref());
        paths.extend(user.token_file.as_ref());
    }

    for path in paths {
        let is_pipe = std::fs::metadata(path).is_ok_and(|meta| meta.file_type().is_fifo());
        if !is_pipe
            && let Err(error) = user_input::read_bytes(Path::new(path))
            && error.kind() == ErrorKind::FileTooLarge
        {
            let message = format!("cannot read {path}, which the kubeconfig names");
            return Err(Error::invalid(message).because(error));
        }
    }
    Ok(())
}

/// The client configuration and the transport for the Kubernetes API of a cluster.
pub struct ApiRoute {
    config: Config,
    transport: Transport,
}

/// The way in which connections reach the API server: directly, through a tunnel, or through a
/// proxy.
enum Transport {
    Direct,
    Tunnel(Box<TunnelClient>),
    Proxy(ApiProxy),
}

type TunnelClient = dyn FnOnce(&Config) -> kube::Result<ClientBuilder<ApiService>> + Send + Sync;

impl ApiRoute {
    /// Returns the route that connects directly to the API server in `config`.
    pub fn direct(config: Config) -> Self {
        Self {
            config,
            transport: Transport::Direct,
        }
    }

    /// Returns the route through a tunnel, such as SSH. `client` creates the client that uses the
    /// tunnel.
    pub fn tunnelled(
        config: Config,
        client: impl FnOnce(&Config) -> kube::Result<ClientBuilder<ApiService>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            config,
            transport: Transport::Tunnel(Box::new(client)),
        }
    }

    /// Returns the URL of the API server.
    pub fn url(&self) -> &http::Uri {
        &self.config.cluster_url
    }

    /// Returns the route to the Kubernetes API for the current context of the merged kubeconfig
    /// files. `context` overrides the current context.
    ///
    /// # Errors
    /// Fails if a kubeconfig is unreadable or invalid, or if the context does not exist.
    pub async fn from_kubeconfigs(paths: &[PathBuf], context: Option<&str>) -> Result<Self> {
        let kubeconfig = read_kubeconfigs(paths, context)?;
        check_file_sizes(&kubeconfig)?;
        let proxy = proxy_url(&kubeconfig);
        let message = format!("cannot use kubeconfig {}", join_paths(paths));
        let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .map_err(|e| Error::invalid(message).because(e))?;
        let transport = match proxy {
            Some(url) => Transport::Proxy(ApiProxy::parse(&url, &config.cluster_url)?),
            None => Transport::Direct,
        };
        Ok(Self { config, transport })
    }

    /// Sets the read timeout of each API request to `timeout` and the connect timeout to 5s, and
    /// disables the default retries of kube.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = Some(Duration::from_secs(5));
        self.config.read_timeout = Some(timeout);
        // By default, kube retries for several minutes.
        self.config.default_retry = false;
        self
    }

    /// Creates a Kubernetes API client, which also works without smart updates.
    ///
    /// # Errors
    /// Fails if the credentials of the route are invalid.
    pub fn into_client(self) -> Result<Client> {
        Ok(self
            .client_builder()
            .context("cannot use the kubeconfig")?
            .build())
    }

    /// Returns a builder for a client with additional layers.
    ///
    /// # Errors
    /// Fails if the credentials of the route are invalid.
    pub fn client_builder(mut self) -> kube::Result<ClientBuilder<ApiService>> {
        // kube fills this field from `$HTTPS_PROXY`, which is meant for downloads.
        self.config.proxy_url = None;
        match self.transport {
            Transport::Direct => client_builder(self.config),
            Transport::Tunnel(client) => client(&self.config),
            Transport::Proxy(proxy) => proxy.client(&self.config),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Writes a kubeconfig whose only context and cluster are both called `name`.
    fn write_kubeconfig(path: &Path, current: &str, name: &str, cluster: &str) {
        let text = format!(
            "current-context: '{current}'\n\
             contexts: [{{name: {name}, context: {{cluster: {name}}}}}]\n\
             clusters: [{{name: {name}, cluster: {{{cluster}}}}}]\n"
        );
        std::fs::write(path, text).unwrap();
    }

    #[tokio::test]
    async fn kubeconfigs_are_merged_like_kubectl() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["missing", "a", "b", "c"].map(|name| directory.path().join(name));
        write_kubeconfig(&paths[1], "", "one", "server: 'https://first'");
        write_kubeconfig(&paths[2], "two", "two", "server: 'https://second'");
        write_kubeconfig(&paths[3], "one", "one", "server: 'https://third'");
        for (context, host) in [(None, "second"), (Some("one"), "first")] {
            let route = ApiRoute::from_kubeconfigs(&paths, context).await.unwrap();
            assert_eq!(route.config.cluster_url.host(), Some(host));
        }
        for (paths, context) in [
            (&paths[..], Some("unknown")),
            (&paths[..1], None),
            (&paths[..2], None),
        ] {
            let route = ApiRoute::from_kubeconfigs(paths, context).await;
            assert_eq!(route.err().unwrap().kind, system::ErrorKind::Invalid);
        }
    }

    async fn route_through(proxy: &str) -> Result<ApiRoute> {
        crate::install_tls_provider();
        let file = tempfile::NamedTempFile::new().unwrap();
        let cluster = format!("server: 'http://api.invalid:6443', proxy-url: '{proxy}'");
        write_kubeconfig(file.path(), "test", "test", &cluster);
        ApiRoute::from_kubeconfigs(&[file.path().to_owned()], None).await
    }

    async fn read_headers(stream: &mut TcpStream) -> String {
        let mut headers = String::new();
        while !headers.ends_with("\r\n\r\n") {
            headers.push(stream.read_u8().await.unwrap().into());
        }
        headers
    }

    /// Sends a request through a proxy on the loopback interface. `handshake` performs the proxy
    /// side of the handshake.
    async fn request_through(prefix: &str, handshake: impl AsyncFnOnce(&mut TcpStream)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{prefix}{}", listener.local_addr().unwrap());
        let route = route_through(&url).await.unwrap();
        let client = route.client_builder().unwrap().build();
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            handshake(&mut stream).await;
            assert!(read_headers(&mut stream).await.starts_with("GET /livez "));
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
            stream.write_all(response).await.unwrap();
        };
        let request = async {
            let request = http::Request::get("/livez").body(Vec::new()).unwrap();
            assert_eq!(client.request_text(request).await.unwrap(), "ok");
        };
        tokio::join!(proxy, request);
    }

    #[tokio::test]
    async fn requests_use_an_http_proxy() {
        request_through("http://user:p%40ss@", async |stream: &mut TcpStream| {
            let headers = read_headers(stream).await;
            assert!(headers.starts_with("CONNECT api.invalid:6443 "));
            assert!(headers.contains("Proxy-Authorization: Basic dXNlcjpwQHNz\r\n"));
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        })
        .await;
    }

    #[tokio::test]
    async fn requests_use_a_socks5_proxy() {
        // The greeting and the CONNECT request of RFC 1928, each with its reply.
        let exchanges: [(&[u8], &[u8]); 2] = [
            (b"\x05\x01\x00", b"\x05\x00"),
            (
                b"\x05\x01\x00\x03\x0bapi.invalid\x19\x2b",
                b"\x05\x00\x00\x01\x00\x00\x00\x00\x00\x00",
            ),
        ];
        request_through("socks5://", async |stream: &mut TcpStream| {
            for (expected, reply) in exchanges {
                let mut received = vec![0; expected.len()];
                stream.read_exact(&mut received).await.unwrap();
                assert_eq!(received, expected);
                stream.write_all(reply).await.unwrap();
            }
        })
        .await;
    }

    #[tokio::test]
    async fn an_unsupported_proxy_is_an_error() {
        let error = route_through("ftp://user:secret@proxy")
            .await
            .err()
            .unwrap();
        assert_eq!(error.kind, system::ErrorKind::Invalid);
        assert!(!error.chain().contains("secret"));
    }

    #[test]
    fn a_syntax_error_names_the_line_but_no_credential() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "users:\n- name: a\n  user:\n    token: s3cret\n   x: [\n";
        std::fs::write(file.path(), text).unwrap();

        let error = describe_context(&[file.path().to_owned()], None).unwrap_err();

        let chain = error.chain();
        assert!(chain.contains("line 5"), "{chain}");
        assert!(!chain.contains("s3cret"), "{chain}");
    }

    #[test]
    fn an_endless_kubeconfig_is_refused() {
        let error = describe_context(&["/dev/zero".into()], None).unwrap_err();
        assert!(error.chain().contains("32 MiB"), "{}", error.chain());
    }

    #[tokio::test]
    async fn a_file_that_the_context_names_has_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let large = std::fs::File::create(directory.path().join("large")).unwrap();
        large.set_len(33 << 20).unwrap();
        let paths = [directory.path().join("config")];

        for (cluster, user) in [
            ("certificate-authority: large", "token: a"),
            ("server: 'https://a'", "client-certificate: large"),
            ("server: 'https://a'", "client-key: large"),
            ("server: 'https://a'", "tokenFile: large"),
        ] {
            let text = format!(
                "contexts: [{{name: a, context: {{cluster: a, user: a}}}}]\n\
                 clusters: [{{name: a, cluster: {{{cluster}}}}}]\n\
                 users: [{{name: a, user: {{{user}}}}}]\n"
            );
            std::fs::write(&paths[0], text).unwrap();

            let route = ApiRoute::from_kubeconfigs(&paths, Some("a")).await;

            let chain = route.err().unwrap().chain();
            assert!(chain.contains("32 MiB"), "{chain}");
        }
    }

    #[test]
    fn relative_paths_start_at_the_directory_of_the_kubeconfig() {
        let text = "
clusters: [{name: a, cluster: {certificate-authority: ca.crt}}]
users:
- {name: a, user: {client-certificate: /a.crt, client-key: a.key, exec: {command: aws}}}
- {name: b, user: {tokenFile: token, exec: {command: bin/login}}}
";
        let mut kubeconfig = Kubeconfig::from_yaml(text).unwrap();

        resolve_paths(&mut kubeconfig, Path::new("/kube"));

        let resolved = serde_json::to_string(&kubeconfig).unwrap();
        for path in [
            "/kube/ca.crt",
            "/a.crt",
            "/kube/a.key",
            "aws",
            "/kube/token",
            "/kube/bin/login",
        ] {
            assert!(resolved.contains(&format!("\"{path}\"")), "{resolved}");
        }
    }
}
