//! Injects the faults of a simulated study.

use windlass_ps_core::coordinator::Event;

use super::config::{Disconnect, Fault, SECOND_US};
use super::network::{StudySimEvent, ToServer};
use super::world::World;

/// The transport reports a connection as lost after receiving no packets for this long.
const IDLE_TIMEOUT_US: u64 = 10 * SECOND_US;

impl World<'_> {
    pub(super) fn inject(&mut self, fault: Fault) {
        self.log(&fault);
        match fault {
            Fault::Crash { site, disconnect, downtime_us } if self.sites[site].is_running() => {
                self.counts.add("sites crashed", 1);
                self.disconnect(site, disconnect);
                self.restart_process(site, downtime_us);
            }
            Fault::Outage { site, disconnect, downtime_us } if self.sites[site].is_running() => {
                self.counts.add("sites cut off", 1);
                self.disconnect(site, disconnect);
                self.reconnect_after(site, downtime_us);
            }
            Fault::Revoke { site } if self.oracle.is_enrolled(site) => {
                self.counts.add("sites revoked", 1);
                self.oracle.revoke(site);
                self.send_roster();
            }
            Fault::KillServer { downtime_us } if self.server.is_some() && self.may_restart => {
                self.counts.add("study servers killed", 1);
                self.kill_server(downtime_us);
            }
            _ => {}
        }
    }

    /// Closes a site's connection. Messages that the site has already sent are still delivered.
    pub(super) fn disconnect(&mut self, site: usize, how: Disconnect) {
        let Some(session) = self.sites[site].session else { return };
        let lost =
            |is_timeout| Event::SessionLost { session, reason: "its connection ended".into(), is_timeout };
        match how {
            Disconnect::Closed => self.send_to_coordinator(site, |_| lost(false)),
            Disconnect::Aborted => {
                self.send_to_coordinator(site, |_| Event::Abort {
                    session: Some(session),
                    reason: "a bug".into(),
                    kind: None,
                });
                self.send_to_coordinator(site, |_| lost(false));
            }
            Disconnect::Silent => {
                self.net.schedule_after(
                    IDLE_TIMEOUT_US,
                    StudySimEvent::Server(self.lineage, ToServer::Coordinator(lost(true))),
                );
            }
        }
        self.sites[site].forget_connection();
    }

    pub(super) fn kill_server(&mut self, downtime_us: u64) {
        (self.server, self.lineage) = (None, self.lineage.next());
        self.net.schedule_after(downtime_us, StudySimEvent::StartServer);
        for site in 0..self.sites.len() {
            self.sites[site].forget_connection();
            let pause = self.net.rng.below(SECOND_US);
            self.reconnect_after(site, downtime_us + pause);
        }
    }
}
