//! Evaluates a model on a whole dataset, and checks that their shapes match.

use super::columns::preview_names;
use super::{BatchBuffer, Data, DataError, Dataset};
use windlass_models::{EvalMetrics, InputShape, Model};

/// Checks that a model's numbers of features and classes match those of the data. `model` is the model's
/// name.
///
/// # Errors
/// If the shapes differ. The error reports both shapes.
pub fn check_input_shape(model: &str, input: InputShape, data: &Data) -> Result<(), DataError> {
    let (found_features, found_classes) = (data.train.feature_count(), data.train.classes());
    if (input.features, input.classes) == (found_features, found_classes) {
        return Ok(());
    }
    Err(DataError::Fit {
        model: model.to_owned(),
        features: input.features,
        classes: input.classes,
        source_path: data.source.clone(),
        found_features,
        found_classes,
        found_names: preview_names(&data.names.classes),
    })
}

/// Evaluates the model on all examples, in batches of `chunk` (at least 1) to limit memory use.
pub fn evaluate_model(
    model: &mut dyn Model,
    parameters: &[f32],
    dataset: &Dataset,
    chunk: usize,
) -> EvalMetrics {
    let (mut indices, mut buffer) = (Vec::new(), BatchBuffer::default());
    let mut sum = EvalMetrics::default();
    // The cast is safe, because loading rejects datasets with more than `u32::MAX` examples.
    let examples = dataset.len() as u32;
    let chunk = u32::try_from(chunk).unwrap_or(u32::MAX).max(1);
    for start in (0..examples).step_by(chunk as usize) {
        let end = examples.min(start.saturating_add(chunk));
        indices.clear();
        indices.extend(start..end);
        dataset.gather(&indices, &mut buffer);
        sum += model.score(parameters, buffer.batch());
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExampleStream, Features, load};
    use std::path::{Path, PathBuf};
    use windlass_common::ids::WorkerId;
    use windlass_common::layout::Layout;
    use windlass_models::{Mlp, by_name};

    fn data() -> Data {
        let features = (0..30).map(|i| i as f32 * 0.1).collect();
        let dataset = Dataset::new(Features::Floats(features), (0..10).map(|i| i % 4).collect(), 4);
        Data {
            train: dataset.clone(),
            test: dataset,
            source: PathBuf::from("some/folder"),
            names: Default::default(),
        }
    }

    #[test]
    fn shape_mismatch_reports_both_shapes() {
        assert!(check_input_shape("mlp:3-4", InputShape { features: 3, classes: 4 }, &data()).is_ok());
        let input = by_name("2nn").unwrap().input();
        let mut data = data();
        let expected = "model 2nn expects 784 features and 10 classes, but the data in some/folder has 3 features and \
             4 classes";
        assert_eq!(check_input_shape("2nn", input, &data).unwrap_err().to_string(), expected);
        data.names.classes = ["a", "b", "c", "d"].map(str::to_owned).into();
        assert_eq!(
            check_input_shape("2nn", input, &data).unwrap_err().to_string(),
            format!("{expected} (a, b, c, d)")
        );
        assert!(check_input_shape("mlp:3-5", InputShape { features: 3, classes: 5 }, &data).is_err());
    }

    #[test]
    fn metrics_do_not_depend_on_chunk_size() {
        let mut model = Mlp::new(&[3, 4]);
        let parameters: Vec<f32> = (0..16).map(|i| (i as f32).sin()).collect();
        let expected = evaluate_model(&mut model, &parameters, &data().test, 10);
        assert_eq!(expected.examples, 10);
        for chunk in [0, 1, 3, 9, 11, usize::MAX] {
            let found = evaluate_model(&mut model, &parameters, &data().test, chunk);
            assert_eq!((found.examples, found.correct), (10, expected.correct));
            assert!((found.loss() - expected.loss()).abs() < 1e-6);
        }
    }

    #[test]
    fn one_epoch_trains_2nn_on_mnist() {
        let data = load(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/mnist"))).unwrap();
        let mut model = by_name("2nn").unwrap();
        check_input_shape("2nn", model.input(), &data).unwrap();
        let mut parameters = Layout::new(model.variables()).unwrap().initial_values(1);
        let mut gradient = vec![0.0; parameters.len()];
        let everything = (0..data.train.len() as u32).collect();
        let mut stream = ExampleStream::new(1, WorkerId(0), everything).unwrap();
        let (mut indices, mut buffer) = (Vec::new(), BatchBuffer::default());
        let before = evaluate_model(&mut *model, &parameters, &data.test, 512);
        assert!(before.accuracy() < 0.3, "{before:?}");
        for step in 0..60_000 / 64 {
            stream.batch(step, 64, &mut indices);
            data.train.gather(&indices, &mut buffer);
            model.gradient(&parameters, buffer.batch(), &mut gradient);
            for (value, slope) in parameters.iter_mut().zip(&gradient) {
                *value -= 0.1 * slope;
            }
        }
        let after = evaluate_model(&mut *model, &parameters, &data.test, 512);
        assert!(after.accuracy() > 0.93, "{} after one pass", after.accuracy());
        println!("test accuracy {} after one pass", after.accuracy());
    }
}
