//! Defines the limits of the transport with their units and defaults, and checks that they are consistent.

use std::time::Duration;

use crate::congestion::CongestionControl;

/// One mebibyte in bytes.
const MIB: u64 = 1024 * 1024;
/// The largest MTU for remote peers. Quinn sends batches of up to 10 datagrams, and a batch of more than
/// 65,507 bytes fails silently.
const MTU_MAX: u16 = 6_550;
/// The largest MTU for local peers, which is the largest possible UDP payload.
const LOCAL_MTU_MAX: u16 = 65_507;
/// The smallest UDP payload that QUIC may use (RFC 9000, section 14).
pub(crate) const MTU_MIN: u16 = 1_200;
/// The smallest flow control window, in bytes. A smaller window would block the sender every few packets.
pub(crate) const WINDOW_MIN: u64 = 65_536;
/// The maximum number of lanes of a connection, and of network threads that a process dials from.
pub(crate) const LANES_MAX: usize = 16;
/// The largest integer that QUIC can encode (RFC 9000, section 16).
const VARINT_MAX: u64 = (1 << 62) - 1;

/// The resource limits and timeouts of an endpoint. Start from the default, and override fields as needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open connections, including handshakes. Further connections are rejected.
    /// Default 64.
    pub connections: usize,
    /// The maximum number of handshakes waiting to be accepted. Further handshakes are rejected. Default 128.
    pub incoming: usize,
    /// The maximum number of concurrent streams that a peer may open on a connection, until
    /// [`Connection::set_streams_max`](crate::Connection::set_streams_max) is called. Default 64.
    pub streams: u32,
    /// Bytes that a peer may send on one stream ahead of the reader. Default 48 MiB.
    pub stream_window: u64,
    /// A cap on `stream_window` for local peers, in bytes. Default 16 MiB.
    pub local_stream_window: u64,
    /// Bytes that a peer may send on one connection ahead of its readers. Default 64 MiB.
    pub receive_window: u64,
    /// A cap on `receive_window` for new connections from local peers, in bytes. It applies until
    /// [`Connection::set_receive_window`](crate::Connection::set_receive_window) is called. Default 64 MiB.
    pub initial_receive_window: u64,
    /// The maximum number of unacknowledged bytes written to a connection. Default 40 MiB, which covers two
    /// round trips of 150 ms at 1 Gbit/s.
    ///
    /// A peer grants flow control credit in eighths of its windows, and on a slow link these grants can be a
    /// minute apart. If this limit is below seven eighths of the peer's windows, a writer never waits for
    /// credit unless the peer stops reading.
    pub send_window: u64,
    /// The size to which the endpoint's owner shrinks each receive and send window by the time all connections are
    /// open. Default `None`, for windows that keep their size.
    pub window_when_full: Option<u64>,
    /// The maximum total size of the windows of all connections in bytes, checked when an endpoint is
    /// created. Default 16 GiB.
    pub window_memory: u64,
    /// The requested size of the socket's send and receive buffers, in bytes each. If the kernel grants less,
    /// local peers may send no more than the granted size ahead of the reader, regardless of the windows.
    /// Default 4 MiB.
    pub socket_buffer: usize,
    /// The upper bound for MTU discovery, in bytes of UDP payload. Default 6,500.
    pub mtu: u16,
    /// The upper bound for MTU discovery with local peers. With 60,000 bytes, a step of the 2NN model in int8
    /// would take four datagrams each way instead of three. The loopback interface may impose a lower bound.
    /// Default 65,400.
    pub local_mtu: u16,
    /// How long a connection stays open without receiving anything from the peer. Keep-alives are sent at
    /// least three times per timeout period. Default 10 s.
    pub idle_timeout: Duration,
    /// The time that a connecting peer has to finish its handshake. Default 10 s.
    pub handshake_timeout: Duration,
    /// The congestion controller for peers on other machines.
    pub congestion_control: CongestionControl,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 64,
            incoming: 128,
            streams: 64,
            stream_window: 48 * MIB,
            local_stream_window: 16 * MIB,
            receive_window: 64 * MIB,
            initial_receive_window: 64 * MIB,
            send_window: 40 * MIB,
            window_when_full: None,
            window_memory: 16 * 1024 * MIB,
            socket_buffer: 4 * 1024 * 1024,
            mtu: 6_500,
            local_mtu: 65_400,
            idle_timeout: Duration::from_secs(10),
            handshake_timeout: Duration::from_secs(10),
            congestion_control: CongestionControl::default(),
        }
    }
}

/// An error from validating `Limits`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// The windows of all connections together may take more memory than allowed.
    #[error(
        "{connections} connections with windows of {} MiB each could hold {} MiB, but window_memory is {} \
         MiB; hint: lower receive_window, send_window or connections, or raise window_memory",
        per_connection / MIB, total / MIB, limit / MIB
    )]
    Memory {
        /// The maximum number of connections.
        connections: usize,
        /// The combined size of one connection's send and receive windows, in bytes.
        per_connection: u64,
        /// The total size of the windows of all connections, in bytes.
        total: u64,
        /// The memory limit, in bytes.
        limit: u64,
    },
    /// A stream's window is larger than that of its connection.
    #[error("stream_window ({stream} bytes) is larger than receive_window ({connection} bytes)")]
    StreamWindow {
        /// The stream window, in bytes.
        stream: u64,
        /// The connection's receive window, in bytes.
        connection: u64,
    },
    /// A value is out of its range.
    #[error("{name} is {found}, but must be from {min} to {max}")]
    Range {
        /// The name of the field.
        name: &'static str,
        /// The invalid value.
        found: u64,
        /// The smallest valid value.
        min: u64,
        /// The largest valid value.
        max: u64,
    },
}

impl Limits {
    /// Validates the fields, and checks that the windows of all connections fit into `window_memory`.
    /// Creating an endpoint also runs this check, but a program can call it earlier to validate its flags.
    ///
    /// # Errors
    /// Reports the invalid field, its value and the valid range.
    pub fn check(&self) -> Result<(), LimitsError> {
        let milliseconds = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        in_range("connections", self.connections as u64, 1, u32::MAX.into())?;
        in_range("incoming", self.incoming as u64, 1, u32::MAX.into())?;
        in_range("streams", self.streams.into(), 1, u32::MAX.into())?;
        in_range("stream_window", self.stream_window, WINDOW_MIN, VARINT_MAX)?;
        in_range("local_stream_window", self.local_stream_window, WINDOW_MIN, VARINT_MAX)?;
        in_range("receive_window", self.receive_window, WINDOW_MIN, VARINT_MAX)?;
        in_range("send_window", self.send_window, WINDOW_MIN, VARINT_MAX)?;
        in_range("mtu", self.mtu.into(), MTU_MIN.into(), MTU_MAX.into())?;
        in_range("local_mtu", self.local_mtu.into(), MTU_MIN.into(), LOCAL_MTU_MAX.into())?;
        in_range("idle in milliseconds", milliseconds(self.idle_timeout), 100, 3_600_000)?;
        in_range("handshake in milliseconds", milliseconds(self.handshake_timeout), 100, 3_600_000)?;
        if self.stream_window > self.receive_window {
            return Err(LimitsError::StreamWindow {
                stream: self.stream_window,
                connection: self.receive_window,
            });
        }
        self.check_window_memory()
    }

    fn check_window_memory(&self) -> Result<(), LimitsError> {
        let when_full = |window: u64| window.min(self.window_when_full.unwrap_or(window));
        let per_connection = when_full(self.receive_window).saturating_add(when_full(self.send_window));
        let total = per_connection.saturating_mul(self.connections as u64);
        if total > self.window_memory {
            let (connections, limit) = (self.connections, self.window_memory);
            return Err(LimitsError::Memory { connections, per_connection, total, limit });
        }
        Ok(())
    }
}

fn in_range(name: &'static str, found: u64, min: u64, max: u64) -> Result<(), LimitsError> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    Err(LimitsError::Range { name, found, min, max })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_valid_and_invalid_limits_are_reported() {
        Limits::default().check().unwrap();
        let cases = [
            (Limits { connections: 0, ..Limits::default() }, "connections is 0, but must be from 1"),
            (
                Limits { connections: 158, ..Limits::default() },
                "could hold 16432 MiB, but window_memory is 16384",
            ),
            (
                Limits { connections: 1025, window_when_full: Some(8 * MIB), ..Limits::default() },
                "could hold 16400 MiB, but window_memory is 16384",
            ),
            (Limits { mtu: 6_551, ..Limits::default() }, "mtu is 6551, but must be from 1200 to 6550"),
            (
                Limits { local_mtu: 65_508, ..Limits::default() },
                "local_mtu is 65508, but must be from 1200 to",
            ),
            (Limits { stream_window: 128 * MIB, ..Limits::default() }, "larger than receive_window"),
            (Limits { send_window: 0, ..Limits::default() }, "send_window is 0"),
            (Limits { receive_window: u64::MAX, ..Limits::default() }, "receive_window is"),
            (Limits { idle_timeout: Duration::ZERO, ..Limits::default() }, "idle in milliseconds is 0"),
        ];
        for (limits, expected) in cases {
            let text = limits.check().unwrap_err().to_string();
            assert!(text.contains(expected), "{text}");
        }
        Limits { connections: 157, ..Limits::default() }.check().unwrap();
    }
}
