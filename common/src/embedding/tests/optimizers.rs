//! Tests the optimizers for embedding rows.

use super::*;

#[test]
fn adam_corrects_the_bias_of_a_row_that_is_created_late() {
    let mut table = empty_table(&spec(1, RowOptimizer::Adam(Adam::default())));
    (0..5000).for_each(|_| step(&mut table, &[1]));
    let initial = table.lookup(&[2])[0];
    step(&mut table, &[1, 2]);
    // With one step count for all rows, this would be 3.16.
    let ratio = (initial - table.lookup(&[2])[0]) / LEARNING_RATE;
    assert!((ratio - 1.0).abs() < 1e-5, "the first step is {ratio} times the learning rate");
}

#[test]
fn vector_and_scalar_paths_agree_with_weight_decay() {
    let trained = |dim, optimizer| {
        let mut table = empty_table(&TableSpec { init_range: 0.0, ..spec(dim, optimizer) });
        (0..4).for_each(|_| step(&mut table, &[1]));
        table.lookup(&[1])
    };
    for (optimizer, undecayed) in all_optimizers(0.5).into_iter().zip(all_optimizers(0.0)) {
        for dim in [7, 8, 9, 19, 67] {
            let row = trained(dim, optimizer);
            assert_eq!(row, vec![row[0]; row.len()], "{optimizer:?}");
            assert!((row[0] - trained(1, optimizer)[0]).abs() < 1e-6, "{optimizer:?}");
            assert_ne!(row, trained(dim, undecayed), "{optimizer:?}");
        }
    }
}

#[test]
fn row_adagrad_accumulates_the_mean_of_the_squares() {
    let optimizer = RowOptimizer::RowAdagrad(Adagrad::default());
    let mut table = empty_table(&TableSpec { init_range: 0.0, ..spec(2, optimizer) });
    table.update(&[1], &[1.0, -7.0], 2.5);
    assert_eq!((table.lookup(&[1]), columns(&table).optimizer_state), (vec![-0.5, 3.5], vec![25.0]));
}
