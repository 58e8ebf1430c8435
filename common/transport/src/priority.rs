//! Defines which streams of a connection go first.

/// Which streams go first when several have something to send. The order is strict: a lower stream waits for
/// a higher one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// Before all others: few and small messages, such as control.
    High,
    /// The usual one.
    #[default]
    Normal,
    /// What may wait for everything else. Of two such streams, the one with the lower number goes first.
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
