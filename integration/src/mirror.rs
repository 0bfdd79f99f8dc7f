//! An apt repository that the probe serves over HTTP.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};

use crate::layout::Address;
use crate::util::run::run;
use crate::{Host, Probe};

/// The number of bytes that the apt mirror sends at once on a rate-limited connection.
const CHUNK_SIZE: u64 = 16 * 1024;

/// Writes the index `Packages` for the .deb files in `directory`. A running [`Mirror`] serves
/// either the old or the new index, never a partial index.
///
/// # Errors
/// Fails if apt-ftparchive fails, or if the index cannot be written.
pub fn write_index(directory: &Path) -> Result<()> {
    let index = run(Command::new("apt-ftparchive")
        .args(["packages", "."])
        .current_dir(directory))?;
    let (draft, path) = (directory.join("Packages.new"), directory.join("Packages"));
    fs::write(&draft, index)
        .and_then(|()| fs::rename(&draft, &path))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// An HTTP server for the files of one directory, with one thread per connection. Dropping the
/// value stops the server and closes all connections.
#[derive(Debug)]
pub struct Mirror {
    address: SocketAddr,
    files: Arc<Files>,
    /// A duplicate of the listening socket. On Linux, a shutdown interrupts `accept`, but only
    /// `TcpStream` has that method.
    listener: TcpStream,
    thread: Option<JoinHandle<()>>,
}

impl Mirror {
    /// Serves `directory` on a free port of the probe. `rate` limits each connection, in bytes per
    /// second, and applies only to .deb files.
    ///
    /// # Errors
    /// Fails if `rate` is zero, or if the probe's network cannot be entered.
    pub fn serve(probe: &Probe, directory: &Path, rate: Option<u64>) -> Result<Self> {
        // A socket stays in the network namespace in which a thread created the socket.
        let bind = || -> Result<TcpListener> {
            probe.enter_network()?;
            TcpListener::bind((Address::probe().v4, 0)).context("cannot listen on the probe")
        };
        let listener = std::thread::scope(|scope| scope.spawn(bind).join())
            .map_err(|_| anyhow!("the thread that enters the probe's network panicked"))??;
        Self::start(listener, directory, rate)
    }

    fn start(listener: TcpListener, directory: &Path, rate: Option<u64>) -> Result<Self> {
        let rate = rate
            .map(|rate| NonZeroU64::new(rate).context("the rate of a mirror must not be zero"))
            .transpose()?;
        let files = Arc::new(Files {
            directory: directory.to_owned(),
            rate,
            package_requests: AtomicUsize::new(0),
        });
        Ok(Self {
            address: listener.local_addr()?,
            files: Arc::clone(&files),
            listener: OwnedFd::from(listener.try_clone()?).into(),
            thread: Some(std::thread::spawn(move || files.accept(&listener))),
        })
    }

    /// Makes this mirror the only entry in the host's /etc/apt/sources.list.
    ///
    /// # Errors
    /// Fails if the host is down.
    pub fn use_on(&self, host: &Host) -> Result<()> {
        let source = format!("deb [trusted=yes] http://{} ./\n", self.address);
        host.write("/etc/apt/sources.list", 0o644, source)
    }

    /// Returns the number of requests for .deb files so far.
    pub fn package_requests(&self) -> usize {
        self.files.package_requests.load(Ordering::Relaxed)
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        if self.listener.shutdown(Shutdown::Both).is_ok() {
            let _ = self.thread.take().map(JoinHandle::join);
        }
    }
}

/// The state that all connections to the apt mirror share: the served directory, the rate limit and
/// the request counter.
#[derive(Debug)]
struct Files {
    directory: PathBuf,
    /// The rate limit for .deb files on each connection, in bytes per second, or `None` for no
    /// limit.
    rate: Option<NonZeroU64>,
    package_requests: AtomicUsize,
}

impl Files {
    /// Serves connections until the listener is shut down.
    fn accept(&self, listener: &TcpListener) {
        std::thread::scope(|scope| {
            let mut connections = Vec::new();
            while let Ok((stream, _)) = listener.accept() {
                let stream = Arc::new(stream);
                connections.push(Arc::downgrade(&stream));
                // The client reports a failed transfer.
                scope.spawn(move || self.serve_connection(&stream).ok());
            }
            for stream in connections.iter().filter_map(Weak::upgrade) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
    }

    /// Responds to requests until the client closes the connection. apt pipelines its requests,
    /// and closing a socket with unread requests would reset the connection.
    fn serve_connection(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut requests = BufReader::new(stream);
        while let Some(target) = read_target(&mut requests)? {
            self.respond(stream, &file_name(&target).unwrap_or_default())?;
        }
        Ok(())
    }

    fn respond(&self, mut stream: &TcpStream, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        if !path.is_file() {
            return stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
        let is_package = path.extension().is_some_and(|extension| extension == "deb");
        if is_package {
            self.package_requests.fetch_add(1, Ordering::Relaxed);
        }
        let mut file = File::open(&path)?;
        let length = file.metadata()?.len();
        let header = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
        stream.write_all(header.as_bytes())?;
        let Some(rate) = self.rate.filter(|_| is_package) else {
            return io::copy(&mut file, &mut stream).map(drop);
        };
        let start = Instant::now();
        for offset in (0..length.div_ceil(CHUNK_SIZE)).map(|chunk| chunk * CHUNK_SIZE) {
            let end = length.min(offset + CHUNK_SIZE);
            let due = Duration::from_micros(end * 1_000_000 / rate);
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            io::copy(&mut (&file).take(CHUNK_SIZE), &mut stream)?;
        }
        Ok(())
    }
}

/// Reads an HTTP request without a body, and returns the requested path. Returns `None` at the end
/// of the input.
fn read_target(requests: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut lines = requests.lines();
    let Some(request_line) = lines.next().transpose()? else {
        return Ok(None);
    };
    for header in lines {
        if header?.is_empty() {
            break;
        }
    }
    Ok(request_line.split(' ').nth(1).map(str::to_owned))
}

/// Returns the last segment of a request target, without percent-encoding. Returns `None` if the
/// encoding is invalid.
fn file_name(target: &str) -> Option<String> {
    let mut parts = target.split('%');
    let mut path = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        path.push(char::from(u8::from_str_radix(code, 16).ok()?));
        path.push_str(rest);
    }
    path.rsplit('/').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(directory: &Path, rate: Option<u64>) -> Result<Mirror> {
        Mirror::start(TcpListener::bind("127.0.0.1:0")?, directory, rate)
    }

    /// Sends all requests at once over one connection, and returns all responses.
    fn get(mirror: &Mirror, targets: &[&str]) -> Result<String> {
        let mut stream = TcpStream::connect(mirror.address)?;
        for target in targets {
            write!(stream, "GET {target} HTTP/1.1\r\nHost: mirror\r\n\r\n")?;
        }
        stream.shutdown(Shutdown::Write)?;
        Ok(io::read_to_string(stream)?)
    }

    #[test]
    fn a_target_names_a_file_in_the_directory() {
        let name = file_name("/./vim_2%253a9.1%2bb1%7e1.deb");
        assert_eq!(name.as_deref(), Some("vim_2%3a9.1+b1~1.deb"));
        assert_eq!(file_name("/..%2fsecret").as_deref(), Some("secret"));
        assert_eq!(file_name("/a%2"), None);
    }

    #[test]
    fn pipelined_requests_are_served_and_packages_are_counted() -> Result<()> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("Packages"), "index")?;
        fs::write(directory.path().join("a.deb"), "a")?;
        let mirror = start(directory.path(), None)?;
        assert_eq!(
            get(&mirror, &["/./Release", "/./Packages", "/./a.deb"])?,
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n\
             HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nindex\
             HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na"
        );
        assert_eq!(mirror.package_requests(), 1);
        Ok(())
    }

    #[test]
    fn the_rate_delays_a_package() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let content = "0123456789".repeat(5_000);
        fs::write(directory.path().join("a.deb"), &content)?;
        assert!(start(directory.path(), Some(0)).is_err());
        let mirror = start(directory.path(), Some(1_000_000))?;
        let started = Instant::now();
        let response = get(&mirror, &["/a.deb"])?;
        assert!(started.elapsed() >= Duration::from_millis(50));
        assert!(response.ends_with(&format!("\r\n\r\n{content}")));
        Ok(())
    }

    #[test]
    fn dropping_the_mirror_closes_an_idle_connection() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let mirror = start(directory.path(), None)?;
        let idle = TcpStream::connect(mirror.address)?;
        // The server accepts connections in order, so this response proves that `idle` is accepted.
        get(&mirror, &["/"])?;
        drop(mirror);
        assert_eq!(io::read_to_string(idle)?, "");
        Ok(())
    }
}
