//! Tries all addresses of a name, so that a silent one does not use up the timeout (RFC 8305).

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

/// How long an attempt runs before the next one starts as well (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The time within which all attempts start, however many there are. A site gives UDP twice as long.
const START_WINDOW: Duration = Duration::from_millis(1500);

/// Alternates between the address families. Unlike in the RFC, IPv4 is first, because servers may listen only there.
pub(crate) fn interleave(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.into_iter().partition(SocketAddr::is_ipv4);
    (0..v4.len().max(v6.len())).flat_map(|index| [v4.get(index), v6.get(index)]).flatten().copied().collect()
}

/// Returns the first attempt that succeeds, and cancels the others. If all fail, it returns the earliest error with
/// the most `progress`. There must be at least one address.
pub(crate) async fn race<T, E, F: Future<Output = Result<T, E>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
    progress: fn(&E) -> usize,
) -> Result<T, E> {
    let delay = ATTEMPT_DELAY.min(START_WINDOW / addresses.len() as u32);
    let (mut untried, mut running, mut errors) = (addresses.iter(), FuturesUnordered::new(), Vec::new());
    loop {
        if let Some(&address) = untried.next() {
            running.push(attempt(address));
        }
        tokio::select! {
            biased;
            finished = running.next() => match finished {
                Some(Ok(connected)) => return Ok(connected),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors.into_iter().rev().max_by_key(progress).expect("there is an address")),
            },
            () = sleep(delay), if !untried.as_slice().is_empty() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    type Outcome = Result<usize, usize>;

    /// Races attempts that end after these milliseconds. Returns the outcome, and the milliseconds until then.
    async fn race_of(attempts: &[(u64, Outcome)]) -> (Outcome, u128) {
        let addresses: Vec<_> =
            (0..attempts.len() as u16).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect();
        let attempt = |address: SocketAddr| async move {
            let (duration_ms, outcome) = attempts[usize::from(address.port())];
            sleep(Duration::from_millis(duration_ms)).await;
            outcome
        };
        let start = Instant::now();
        (race(&addresses, attempt, |error| *error).await, start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_overlap_until_one_succeeds() {
        let silent = (5000, Err(0));
        assert_eq!(race_of(&[silent, silent, (10, Ok(2))]).await, (Ok(2), 510));
        assert_eq!(race_of(&[(10, Err(0)), (10, Ok(1))]).await, (Ok(1), 20));
        assert_eq!(race_of(&[(900, Ok(0)), silent]).await, (Ok(0), 900));
        assert_eq!(race_of(&[silent, (10, Err(7)), (10, Err(1))]).await, (Err(7), 5000));
        assert_eq!(race_of(&[vec![silent; 29], vec![(10, Ok(29))]].concat()).await, (Ok(29), 1460));
    }

    #[test]
    fn families_alternate() {
        let [a, b, c, d]: [SocketAddr; 4] =
            ["[::1]:1", "127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1"].map(|text| text.parse().unwrap());
        assert_eq!(interleave(vec![a, b, c, d]), [b, a, c, d]);
    }
}
