//! Sends orders to the participating hosts, and records their messages.

use std::collections::BTreeMap;
use std::time::Duration;

use remote::drill::{ApiRequestKind, DrillJob, DrillOrder, DrillReply};
use remote::protocol::{FromNode, ToNode};
use remote::transport::SessionInput;
use system::{Error, Result};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep_until, timeout};

use super::{DrillSession, PeerEvent, REPLY_TIMEOUT};
use crate::drill::outage::{ApiProbe, HolderChange};
use crate::drill::service_outage::ServiceProbe;
use crate::hosts::clock::ClockOffset;

/// The number of times that each host's clock is read. The reading with the shortest round-trip
/// time is used.
const CLOCK_READINGS: usize = 5;
/// The time that the hosts get at the end of the drill to revert any remaining fault.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

impl DrillSession<'_> {
    pub(super) async fn read_clocks(&mut self) -> Result<()> {
        let all_hosts: Vec<usize> = (0..self.links.len()).collect();
        let mut best: BTreeMap<usize, ClockOffset> = BTreeMap::new();

        for _ in 0..CLOCK_READINGS {
            let sent_at = self.elapsed_us();
            let readings = self
                .collect_replies(
                    &all_hosts,
                    Some(DrillOrder::Time),
                    REPLY_TIMEOUT,
                    |at, reply| match reply {
                        DrillReply::Time { us } => Some((us, at)),
                        _ => None,
                    },
                )
                .await?;

            for (host, read) in readings {
                let (us, responded_at) = read?;
                let clock = ClockOffset::from_reading(sent_at, us, responded_at);
                best.entry(host)
                    .and_modify(|b| *b = if clock.error < b.error { clock } else { *b })
                    .or_insert(clock);
            }
        }

        for (host, clock) in best {
            self.links[host].clock = clock;
        }
        Ok(())
    }

    /// Opens a new drill session over SSH with the host at the index `host`.
    pub(super) fn open_link(&mut self, host: usize) {
        let link = &mut self.links[host];
        link.generation += 1;
        let (orders, order_receiver) = unbounded_channel();
        link.orders = Some(orders);
        link.participant = None;
        if link.disconnect_reason.is_empty() {
            "the SSH connection is not established yet".clone_into(&mut link.disconnect_reason);
        }

        let input = self.input.clone();
        let generation = link.generation;
        // Sending fails only if the drill is over.
        let forward = move |message| drop(input.send((host, generation, message)));
        match self.remote.request(&DrillJob) {
            Ok(job) => {
                let session = self.remote.session(link.host, job, order_receiver, forward);
                self.sessions.spawn(session);
            }
            Err(error) => forward(SessionInput::Lost(error)),
        }
    }

    /// Sends a drill order to `host` without waiting for a reply. A lost connection is ignored here
    /// and is detected when a reply is expected.
    pub(super) fn send_order(&self, host: usize, order: DrillOrder) {
        if let Some(orders) = &self.links[host].orders {
            let _ = orders.send(ToNode::Drill(order));
        }
    }

    /// Starts the API probes on `probers`, and stops the probes on all other hosts.
    pub(super) fn set_probers(&mut self, probers: Vec<usize>) {
        for host in std::mem::replace(&mut self.active_probers, probers) {
            self.send_order(host, DrillOrder::ProbeApi { on: false });
        }
        for host in &self.active_probers {
            self.send_order(*host, DrillOrder::ProbeApi { on: true });
        }
    }

    /// Sends `order` to `hosts`, and waits until `pick` accepts a reply from each host. Other
    /// messages are recorded in the meantime. The result has an entry for every host.
    ///
    /// Upload progress restarts `timeout` for all hosts, because a host can be waiting for the
    /// connection slot that the upload occupies.
    pub(super) async fn collect_replies<T>(
        &mut self,
        hosts: &[usize],
        order: Option<DrillOrder>,
        timeout: Duration,
        mut pick: impl FnMut(i64, DrillReply) -> Option<T>,
    ) -> Result<BTreeMap<usize, Result<T>>> {
        let mut replies = BTreeMap::new();
        for host in hosts {
            if order.is_some() && self.links[*host].participant.is_none() {
                replies.insert(
                    *host,
                    Err(Error::failed(self.links[*host].disconnect_reason.clone())),
                );
            } else if let Some(order) = order {
                self.send_order(*host, order);
            }
        }

        let mut deadline = Instant::now() + timeout;
        while hosts.iter().any(|h| !replies.contains_key(h)) {
            match self.next_event(deadline).await? {
                PeerEvent::Reply(host, reply) => {
                    if let (true, Some(picked)) = (
                        hosts.contains(&host) && !replies.contains_key(&host),
                        pick(self.elapsed_us(), reply),
                    ) {
                        replies.insert(host, Ok(picked));
                    }
                }
                PeerEvent::Uploading(host) => {
                    if hosts.contains(&host) && !replies.contains_key(&host) {
                        deadline = Instant::now() + timeout;
                    }
                }
                PeerEvent::Lost(host, error) => {
                    if hosts.contains(&host) {
                        replies.entry(host).or_insert(Err(error));
                    }
                }
                PeerEvent::Deadline => {
                    for host in hosts {
                        replies.entry(*host).or_insert_with(|| {
                            Err(Error::failed(format!(
                                "no response within {}s",
                                timeout.as_secs()
                            )))
                        });
                    }
                }
            }
        }

        Ok(replies)
    }

    /// Sends a drill order to a single host, and returns the first reply that `pick` accepts.
    pub(super) async fn query_host<T>(
        &mut self,
        host: usize,
        order: DrillOrder,
        timeout: Duration,
        mut pick: impl FnMut(DrillReply) -> Option<T>,
    ) -> Result<Result<T>> {
        let mut replies = self
            .collect_replies(&[host], Some(order), timeout, |_, reply| pick(reply))
            .await?;
        Ok(replies
            .remove(&host)
            .unwrap_or_else(|| Err(Error::failed("the host was not queried"))))
    }

    /// Sends a drill order to a host, and waits for the `expected` reply.
    pub(super) async fn execute_order(
        &mut self,
        host: usize,
        order: DrillOrder,
        timeout: Duration,
        expected: &DrillReply,
    ) -> Result<Result<()>> {
        self.query_host(host, order, timeout, |reply| {
            (reply == *expected).then_some(())
        })
        .await
    }

    /// Waits for `duration` while recording the API probes and VIP changes that the hosts report.
    pub(super) async fn record_for(&mut self, duration: Duration) -> Result<()> {
        let deadline = Instant::now() + duration;
        while !matches!(self.next_event(deadline).await?, PeerEvent::Deadline) {}
        Ok(())
    }

    /// Waits for the next [`PeerEvent`]. Records API probes and VIP changes in the meantime.
    async fn next_event(&mut self, deadline: Instant) -> Result<PeerEvent> {
        loop {
            let (host, generation, input) = tokio::select! {
                input = self.inputs.recv() => match input {
                    Some(input) => input,
                    None => return Err(Error::failed("lost the connections to all hosts")),
                },
                () = self.stop.cancelled() => {
                    return Err(Error::failed("the drill was interrupted, and any active fault is being reverted"));
                }
                () = sleep_until(deadline) => return Ok(PeerEvent::Deadline),
            };

            let now = self.elapsed_us();
            let link = &mut self.links[host];
            if generation != link.generation {
                continue;
            }

            let error = match input {
                SessionInput::Sending { .. } => return Ok(PeerEvent::Uploading(host)),
                SessionInput::Message(FromNode::Event { event }) => {
                    self.reporter.report(event);
                    continue;
                }
                SessionInput::Message(FromNode::Drill(reply)) => match reply {
                    DrillReply::VipChanged { us, holds } => {
                        link.holds = holds;
                        self.record.changes.push(HolderChange {
                            host,
                            at: link.clock.to_local(us),
                            holds,
                        });
                        continue;
                    }
                    DrillReply::ApiProbed {
                        request,
                        sent_us,
                        responded_us,
                    } => {
                        let probe = ApiProbe {
                            sent_at: link.clock.to_local(sent_us),
                            responded_at: responded_us.map(|a| link.clock.to_local(a)),
                        };
                        let list = if request == ApiRequestKind::Version {
                            &mut self.record.version
                        } else {
                            &mut self.record.writes
                        };
                        list.entry(host).or_default().push(probe);
                        continue;
                    }
                    DrillReply::ServiceProbed {
                        service,
                        sent_us,
                        error,
                    } => {
                        let sent_at = link.clock.to_local(sent_us);
                        let list = self.record.services.entry((service, host)).or_default();
                        list.push(ServiceProbe { sent_at, error });
                        continue;
                    }
                    reply => {
                        if let DrillReply::Ready(participant) = &reply {
                            // Use a rough clock offset until `read_clocks` measures the offset.
                            link.clock = ClockOffset::from_reading(now, participant.us, now);
                            link.participant = Some(participant.clone());
                            link.disconnect_reason.clear();
                            if self.active_probers.contains(&host) {
                                self.send_order(host, DrillOrder::ProbeApi { on: true });
                            }
                        }
                        return Ok(PeerEvent::Reply(host, reply));
                    }
                },
                SessionInput::Message(FromNode::Failed(failure)) => failure.into(),
                SessionInput::Message(_) => {
                    Error::failed("smartup exited unexpectedly on the host")
                }
                SessionInput::Lost(error) => error,
            };

            self.record.vip_holder_lost |= link.holds && link.is_server();
            link.holds = false;
            link.orders = None;
            link.participant = None;
            link.disconnect_reason = error.chain();
            return Ok(PeerEvent::Lost(host, error));
        }
    }

    /// Closes the order channels, which makes the hosts revert any remaining fault, and waits for
    /// the sessions to end.
    pub(super) async fn end_session(mut self) {
        self.links.clear();
        // A host that does not respond reverts the fault automatically.
        let _ = timeout(SHUTDOWN_TIMEOUT, async {
            while self.sessions.join_next().await.is_some() {}
        })
        .await;
    }
}
