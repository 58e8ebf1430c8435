//! Finds out at which addresses the hosts reach each other.

use windlass_process::Outcome;

/// Some addresses of each host.
type Addresses = Vec<Vec<String>>;

/// Returns the addresses that each host reaches. `probe` has each host try some.
///
/// A host stops trying another soon after one address has answered, because an unreachable address takes long to time
/// out. On a busy network, two hosts may then have reached different addresses, so they try the rest again.
pub(super) async fn find(
    candidates: &[Vec<String>],
    mut probe: impl AsyncFnMut(Vec<Addresses>) -> Outcome<Vec<Addresses>>,
) -> Outcome<Vec<Addresses>> {
    let hosts = candidates.len();
    let (mut reached, mut is_open) = (vec![vec![Vec::new(); hosts]; hosts], vec![true; hosts]);
    while is_open.contains(&true) {
        let untried = |from: usize, to: usize| {
            let is_asked =
                |address: &&String| is_open[to] && from != to && !reached[from][to].contains(*address);
            Vec::from_iter(candidates[to].iter().filter(is_asked).cloned())
        };
        let asked = (0..hosts).map(|from| (0..hosts).map(|to| untried(from, to)).collect());
        let answers = probe(asked.collect()).await?;
        for to in 0..hosts {
            let has_news = answers.iter().any(|answer| !answer[to].is_empty());
            reached.iter_mut().zip(&answers).for_each(|(all, answer)| all[to].extend_from_slice(&answer[to]));
            let others = || (0..hosts).filter(|&from| from != to).map(|from| &reached[from][to]);
            let is_settled =
                candidates[to].iter().any(|address| others().all(|found| found.contains(address)));
            is_open[to] &= has_news && !is_settled && others().all(|found| !found.is_empty());
        }
    }
    Ok(reached)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// What hosts 1 and 2 reach of host 0, and the number of probes. Each hears only the first address that `answers`.
    fn reached_of_first(answers: [&[&str]; 3]) -> ([Vec<String>; 2], usize) {
        let (candidates, mut probes) = ([vec!["a".into(), "b".into()], Vec::new(), Vec::new()], 0);
        let found = find(&candidates, async |asked| {
            probes += 1;
            let first = |(asked, answers): (Addresses, &[&str])| {
                let first =
                    answers.iter().map(|&address| address.to_owned()).find(|it| asked[0].contains(it));
                vec![Vec::from_iter(first), Vec::new(), Vec::new()]
            };
            Ok(asked.into_iter().zip(answers).map(first).collect())
        });
        let found = found.now_or_never().unwrap().unwrap();
        ([1, 2].map(|from| found[from][0].clone()), probes)
    }

    #[test]
    fn hosts_that_have_heard_different_addresses_try_the_others() {
        assert_eq!(reached_of_first([&[], &["a", "b"], &["b", "a"]]).0, [["a", "b"], ["b", "a"]]);
        assert_eq!(reached_of_first([&[], &["a"], &["b"]]), ([vec!["a".into()], vec!["b".into()]], 2));
    }

    #[test]
    fn a_common_address_or_a_firewall_takes_one_probe() {
        assert_eq!(reached_of_first([&[], &["b", "a"], &["b"]]).1, 1);
        assert_eq!(reached_of_first([&[], &["a"], &[]]).1, 1);
    }
}
