//! An apt repository that the probe serves over HTTP.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result, anyhow};

use crate::layout::Address;
use crate::{Host, Probe};

/// An HTTP server for the files of one directory, with one thread per connection. Dropping the
/// value stops the server and closes all connections.
#[derive(Debug)]
pub struct Mirror {
    address: SocketAddr,
    /// A duplicate of the listening socket. On Linux, a shutdown interrupts `accept`, but only
    /// `TcpStream` has that method.
    listener: TcpStream,
    thread: Option<JoinHandle<()>>,
}

impl Mirror {
    /// Serves `directory` on a free port of the probe.
    ///
    /// # Errors
    /// Fails if the probe's network cannot be entered.
    pub fn serve(probe: &Probe, directory: &Path) -> Result<Self> {
        // A socket stays in the network namespace in which a thread created the socket.
        let bind = || -> Result<TcpListener> {
            probe.enter_network()?;
            TcpListener::bind((Address::probe().v4, 0)).context("cannot listen on the probe")
        };
        let listener = std::thread::scope(|scope| scope.spawn(bind).join())
            .map_err(|_| anyhow!("the thread that enters the probe's network panicked"))??;
        Self::start(listener, directory)
    }

    fn start(listener: TcpListener, directory: &Path) -> Result<Self> {
        let files = Files {
            directory: directory.to_owned(),
        };
        Ok(Self {
            address: listener.local_addr()?,
            listener: OwnedFd::from(listener.try_clone()?).into(),
            thread: Some(std::thread::spawn(move || files.accept(&listener))),
        })
    }

    /// Makes this mirror the only entry in the host's /etc/apt/sources.list, and declares that the
    /// mirror provides the security fixes.
    ///
    /// # Errors
    /// Fails if the host is down.
    pub fn use_on(&self, host: &Host) -> Result<()> {
        let source = format!("deb [trusted=yes] http://{} ./\n", self.address);
        host.sh("install -D -m 644 /dev/null /etc/smartup/repositories-provide-fixes")?;
        host.write("/etc/apt/sources.list", 0o644, source)
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        if self.listener.shutdown(Shutdown::Both).is_ok() {
            let _ = self.thread.take().map(JoinHandle::join);
        }
    }
}

#[derive(Debug)]
struct Files {
    directory: PathBuf,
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
        let mut file = File::open(&path)?;
        let length = file.metadata()?.len();
        let header = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
        stream.write_all(header.as_bytes())?;
        io::copy(&mut file, &mut stream).map(drop)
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
    use std::fs;

    use super::*;

    fn start(directory: &Path) -> Result<Mirror> {
        Mirror::start(TcpListener::bind("127.0.0.1:0")?, directory)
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
    fn pipelined_requests_are_served() -> Result<()> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("Packages"), "index")?;
        fs::write(directory.path().join("a.deb"), "a")?;
        let mirror = start(directory.path())?;
        assert_eq!(
            get(&mirror, &["/./Release", "/./Packages", "/./a.deb"])?,
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n\
             HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nindex\
             HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na"
        );
        Ok(())
    }

    #[test]
    fn dropping_the_mirror_closes_an_idle_connection() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let mirror = start(directory.path())?;
        let idle = TcpStream::connect(mirror.address)?;
        // The server accepts connections in order, so this response proves that `idle` is accepted.
        get(&mirror, &["/"])?;
        drop(mirror);
        assert_eq!(io::read_to_string(idle)?, "");
        Ok(())
    }
}
