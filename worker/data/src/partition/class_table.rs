//! Counts how many examples of each class every client has, and shows it as a table.

use std::fmt;

use super::ClientPartitions;

/// The maximum number of clients for which the table lists every client.
const CLIENTS_SHOWN_MAX: usize = 20;
/// The number of clients listed when there are more than `CLIENTS_SHOWN_MAX`.
const PREVIEW_CLIENTS: usize = 10;
/// The maximum number of classes for which the table has a column per class.
const CLASSES_SHOWN_MAX: usize = 20;

/// How many examples of each class every client has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassTable {
    /// The example counts, as a row-major matrix of shape `[clients, classes]`.
    counts: Vec<u32>,
    /// The number of classes, which is the row length of `counts`.
    classes: usize,
    /// The number of examples that belong to no client.
    unused: usize,
}

/// The minimum, median and maximum of a set of counts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The smallest count.
    pub min: u64,
    /// The middle count, or the mean of the two middle counts.
    pub median: f64,
    /// The largest count.
    pub max: u64,
}

impl ClassTable {
    /// Counts each client's examples by class. The labels range from 0 to `classes - 1`.
    ///
    /// # Panics
    /// If an example has no label, a label is not below `classes`, or there are no classes.
    pub fn new(partitions: &ClientPartitions, labels: &[u32], classes: usize) -> Self {
        assert!(classes > 0, "there must be at least one class");
        let mut counts = vec![0; partitions.clients.len() * classes];
        for (row, examples) in counts.chunks_exact_mut(classes).zip(&partitions.clients) {
            for &example in examples {
                row[labels[example as usize] as usize] += 1;
            }
        }
        Self { counts, classes, unused: partitions.unused.len() }
    }

    /// Number of clients.
    pub fn clients(&self) -> usize {
        self.counts.len() / self.classes
    }

    /// Number of classes.
    pub fn classes(&self) -> usize {
        self.classes
    }

    /// Number of examples that belong to no client.
    pub fn unused(&self) -> usize {
        self.unused
    }

    /// Iterates over the clients in order, yielding each client's example count per class.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = &[u32]> {
        self.counts.chunks_exact(self.classes)
    }

    /// The number of examples of each client.
    pub fn sizes(&self) -> Vec<u64> {
        self.rows().map(example_count).collect()
    }

    /// The spread of the number of examples per client, or `None` if there are no clients.
    pub fn size_spread(&self) -> Option<Spread> {
        Spread::from_counts(self.sizes())
    }

    /// The spread of the number of distinct classes per client, or `None` if there are no clients.
    pub fn class_spread(&self) -> Option<Spread> {
        Spread::from_counts(self.rows().map(|row| classes_present(row) as u64).collect())
    }
}

fn example_count(row: &[u32]) -> u64 {
    row.iter().map(|&count| u64::from(count)).sum()
}

fn classes_present(row: &[u32]) -> usize {
    row.iter().filter(|&&count| count > 0).count()
}

impl Spread {
    fn from_counts(mut numbers: Vec<u64>) -> Option<Self> {
        numbers.sort_unstable();
        let (&min, &max) = (numbers.first()?, numbers.last()?);
        let middle = numbers.len() / 2;
        let below = if numbers.len().is_multiple_of(2) { middle - 1 } else { middle };
        Some(Self { min, median: (numbers[below] as f64 + numbers[middle] as f64) / 2.0, max })
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}, median {}", self.min, self.max, self.median)
    }
}

impl fmt::Display for ClassTable {
    /// Writes a summary followed by one line per client, or only the first few clients if there are many. A
    /// dot means that the client has no examples of a class. The class columns are omitted if there are many
    /// classes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let examples: u64 = self.sizes().iter().sum();
        write!(f, "{} clients, {examples} examples", self.clients())?;
        if self.unused > 0 {
            write!(f, " and {} unassigned", self.unused)?;
        }
        let (Some(sizes), Some(classes)) = (self.size_spread(), self.class_spread()) else { return Ok(()) };
        writeln!(f, "\nexamples per client: {sizes}")?;
        writeln!(f, "classes per client: {classes} of {}", self.classes)?;

        let columns = if self.classes <= CLASSES_SHOWN_MAX { self.classes } else { 0 };
        let largest = self.counts.iter().max().map_or(1, |count| count.to_string().len());
        let width = largest.max((self.classes - 1).to_string().len()) + 1;
        write!(f, "client  examples  classes ")?;
        for class in 0..columns {
            write!(f, "{class:>width$}")?;
        }
        let shown = if self.clients() <= CLIENTS_SHOWN_MAX { self.clients() } else { PREVIEW_CLIENTS };
        for (client, row) in self.rows().enumerate().take(shown) {
            write!(f, "\n{client:>6}  {:>8}  {:>7} ", example_count(row), classes_present(row))?;
            for &count in &row[..columns] {
                match count {
                    0 => write!(f, "{:>width$}", ".")?,
                    count => write!(f, "{count:>width$}")?,
                }
            }
        }
        match self.clients() - shown {
            0 => Ok(()),
            others => write!(f, "\nand {others} more clients"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABELS: [u32; 8] = [0, 1, 2, 0, 0, 2, 1, 0];

    #[test]
    fn few_clients_are_shown_one_by_one() {
        let partitions =
            ClientPartitions { clients: vec![vec![0, 3, 4], vec![1, 2, 5], vec![6]], unused: vec![7] };
        let table = ClassTable::new(&partitions, &LABELS, 3);
        assert_eq!(table.rows().collect::<Vec<_>>(), [[3, 0, 0], [0, 1, 2], [0, 1, 0]]);
        assert_eq!((table.clients(), table.classes(), table.unused()), (3, 3, 1));
        let expected = "\
3 clients, 7 examples and 1 unassigned
examples per client: 1 to 3, median 3
classes per client: 1 to 2, median 1 of 3
client  examples  classes  0 1 2
     0         3        1  3 . .
     1         3        2  . 1 2
     2         1        1  . 1 .";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn long_client_list_is_truncated() {
        let clients: Vec<Vec<u32>> =
            (0..25).map(|client| vec![client % 8; 1 + client as usize / 24]).collect();
        let table = ClassTable::new(&ClientPartitions { clients, unused: vec![] }, &LABELS, 3).to_string();
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines[..2], ["25 clients, 26 examples", "examples per client: 1 to 2, median 1"]);
        assert_eq!((lines.len(), lines[14]), (3 + 1 + 10 + 1, "and 15 more clients"));
    }

    #[test]
    fn many_classes_have_no_columns() {
        let partitions = ClientPartitions { clients: vec![vec![0, 1], vec![2]], unused: vec![] };
        let table = ClassTable::new(&partitions, &LABELS, 62);
        assert_eq!(table.to_string().lines().last(), Some("     1         1        1 "));
        assert_eq!(table.size_spread(), Some(Spread { min: 1, median: 1.5, max: 2 }));
    }

    #[test]
    fn empty_table_shows_only_totals() {
        let table = ClassTable::new(&ClientPartitions { clients: vec![], unused: vec![] }, &LABELS, 3);
        assert_eq!((table.to_string().as_str(), table.size_spread()), ("0 clients, 0 examples", None));
    }
}
