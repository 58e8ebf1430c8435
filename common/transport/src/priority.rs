//! Defines the send priorities of a connection's streams.

/// The send priority of a stream. Priorities are strict, so a stream waits while a stream of higher priority
/// has data to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// The highest priority, for small and infrequent messages such as control messages.
    High,
    /// The default priority.
    #[default]
    Normal,
    /// The priority for data that can wait for all other traffic. Among such streams, a lower number is sent
    /// first.
    Low(u8),
}

impl Priority {
    pub(crate) fn level(self) -> i32 {
        match self {
            Self::High => 1,
            Self::Normal => 0,
            Self::Low(rank) => -1 - i32::from(rank),
        }
    }
}
