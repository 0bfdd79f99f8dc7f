//! Decides when to retry an SSH connection.
//!
//! A busy sshd closes new connections before the key exchange (`MaxStartups` in `sshd_config(5)`),
//! and a later attempt succeeds. A failed login is never retried, because sshd blocks an address
//! after repeated failures (`PerSourcePenalties`).

use std::io;
use std::time::Duration;

use system::exponential_delay;

/// The maximum number of SSH connection attempts per host, including the first attempt.
pub(super) const MAX_ATTEMPTS: u32 = 5;

/// The shortest delay after the first failed SSH connection attempt. The delay doubles with each
/// attempt.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// Messages of `ssh -W` for a connection that the bastion host dropped.
const DROP_MESSAGES: [&str; 4] = [
    "kex_exchange_identification",
    "banner exchange",
    "Connection reset",
    "Connection closed",
];

/// Messages of `ssh -W` that rule out a retry, even if the output also contains one of the
/// [`DROP_MESSAGES`].
const FINAL_MESSAGES: [&str; 3] = [
    "Permission denied",
    "Host key verification failed",
    "timed out",
];

/// Returns true if the handshake failed because the peer closed or reset the connection.
pub(super) fn is_dropped(error: &russh::Error) -> bool {
    match error {
        russh::Error::Disconnect | russh::Error::HUP => true,
        russh::Error::IO(e) => matches!(
            e.kind(),
            io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
                | io::ErrorKind::BrokenPipe
                | io::ErrorKind::UnexpectedEof
        ),
        _ => false,
    }
}

/// Returns true if a `ProxyCommand` with this stderr may be run again after a dropped connection.
pub(super) fn proxy_allows_retry(stderr: &str) -> bool {
    let mentions = |messages: &[&str]| messages.iter().any(|message| stderr.contains(message));
    stderr.is_empty() || (mentions(&DROP_MESSAGES) && !mentions(&FINAL_MESSAGES))
}

/// Returns the delay after the failed SSH connection attempt number `attempt`, counted from 1. The
/// exponential delay is extended by a random amount of up to 100%, so that the connections to many
/// hosts do not retry at the same moment.
pub(super) fn random_delay(attempt: u32) -> Duration {
    let mut jitter = [0];
    // Without a random number, the delay is still valid.
    let _ = getrandom::fill(&mut jitter);
    delay(attempt, jitter[0])
}

fn delay(attempt: u32, jitter: u8) -> Duration {
    let base = exponential_delay(FIRST_DELAY, Duration::MAX, attempt);
    base + base * u32::from(jitter) / u32::from(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_closed_connection_counts_as_dropped() {
        let of_kind = |kind: io::ErrorKind| russh::Error::IO(kind.into());
        assert!(is_dropped(&russh::Error::Disconnect));
        assert!(is_dropped(&of_kind(io::ErrorKind::ConnectionReset)));
        assert!(is_dropped(&of_kind(io::ErrorKind::BrokenPipe)));
        assert!(!is_dropped(&of_kind(io::ErrorKind::TimedOut)));
        assert!(!is_dropped(&russh::Error::Version));
        assert!(!is_dropped(&russh::Error::WrongServerSig));
    }

    #[test]
    fn a_proxy_command_is_retried_only_after_a_drop() {
        for stderr in [
            "",
            "kex_exchange_identification: read: Connection reset by peer",
            "banner exchange: Connection to 10.0.0.1 port 22: Broken pipe",
            "Connection closed by 10.0.0.1 port 22",
        ] {
            assert!(proxy_allows_retry(stderr), "{stderr}");
        }
        for stderr in [
            "admin@bastion: Permission denied (publickey).",
            "admin@bastion: Permission denied (publickey).\nConnection closed by UNKNOWN port 65535",
            "Host key verification failed.\nConnection closed by UNKNOWN port 65535",
            "Connection timed out during banner exchange",
            "sh: 1: exec: tunnel: not found",
        ] {
            assert!(!proxy_allows_retry(stderr), "{stderr}");
        }
    }

    #[test]
    fn the_delay_doubles() {
        let delays = |jitter: u8| [1, 2, 3, 4].map(|attempt| delay(attempt, jitter).as_millis());
        assert_eq!(delays(0), [250, 500, 1000, 2000]);
        assert_eq!(delays(u8::MAX), [500, 1000, 2000, 4000]);
    }
}
