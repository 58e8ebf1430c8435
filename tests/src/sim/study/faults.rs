//! Injects the faults of a simulated study.

use windlass_ps_core::coordinator::Event;

use super::config::{Disconnect, Fault, SECOND};
use super::network::{Happening, ToServer};
use super::world::World;

/// After this time the transport reports a connection on which it has heard nothing.
const IDLE_TIMEOUT: u64 = 10 * SECOND;

impl World<'_> {
    pub(super) fn inject(&mut self, fault: Fault) {
        self.log(&fault);
        match fault {
            Fault::Crash { site, how, lasts } if self.sites[site].is_running() => {
                self.counts.add("sites crashed", 1);
                self.disconnect(site, how);
                self.restart_process(site, lasts);
            }
            Fault::Outage { site, how, lasts } if self.sites[site].is_running() => {
                self.counts.add("sites cut off", 1);
                self.disconnect(site, how);
                self.reconnect_after(site, lasts);
            }
            Fault::Revoke { site } if self.oracle.is_enrolled(site) => {
                self.counts.add("sites revoked", 1);
                self.oracle.revoke(site);
                self.send_roster();
            }
            Fault::KillServer { lasts } if self.server.is_some() && self.may_restart => {
                self.counts.add("study servers killed", 1);
                self.kill_server(lasts);
            }
            _ => {}
        }
    }

    /// Ends a site's connection. What the site has sent is still delivered.
    pub(super) fn disconnect(&mut self, site: usize, how: Disconnect) {
        let Some(session) = self.sites[site].session else { return };
        let lost = |silent| Event::Lost { session, why: "its connection ended".into(), silent };
        match how {
            Disconnect::Closed => self.say(site, |_| lost(false)),
            Disconnect::Aborted => {
                self.say(site, |_| Event::Abort {
                    session: Some(session),
                    reason: "a bug".into(),
                    kind: None,
                });
                self.say(site, |_| lost(false));
            }
            Disconnect::Silent => {
                self.net
                    .after(IDLE_TIMEOUT, Happening::Server(self.lineage, ToServer::Coordinator(lost(true))));
            }
        }
        self.sites[site].forget_connection();
    }

    pub(super) fn kill_server(&mut self, lasts: u64) {
        (self.server, self.lineage) = (None, self.lineage.next());
        self.net.after(lasts, Happening::StartServer);
        for site in 0..self.sites.len() {
            self.sites[site].forget_connection();
            let pause = self.net.rng.below(SECOND);
            self.reconnect_after(site, lasts + pause);
        }
    }
}
