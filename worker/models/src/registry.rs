//! Creates built-in models by name.

use super::{Cnn, Mlp, Model};

/// The maximum number of parameters in a built-in model (16 GiB as `f32`).
const PARAMETERS_MAX: usize = 1 << 32;
/// The maximum number of layers in a built-in model.
const LAYERS_MAX: usize = 64;

/// An error from creating a built-in model.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum ModelError {
    #[error(
        "unknown model {name}; hint: use softmax, 2nn, cnn, mlp:IN-HIDDEN-...-OUT, logistic, linear, fm:FACTORS or mf:FACTORS"
    )]
    Unknown { name: String },
    #[error(
        "model {name}: invalid layer size {found:?}; hint: use positive integers, as in mlp:784-300-100-10"
    )]
    Size { name: String, found: String },
    #[error(
        "model {name} has {found} size; hint: specify at least the numbers of features and classes, as in \
         mlp:784-10"
    )]
    TooFew { name: String, found: usize },
    #[error("model {name} has {found} layers, over the limit of {LAYERS_MAX}")]
    TooManyLayers { name: String, found: usize },
    #[error("model {name} has more than {PARAMETERS_MAX} parameters")]
    TooLarge { name: String },
    #[error("cannot start {threads} compute threads: {source}")]
    Threads { threads: usize, source: rayon::ThreadPoolBuildError },
}

/// Creates a built-in model: `softmax` (784-10), `2nn` (784-200-200-10), `cnn` (McMahan et al. 2017), or
/// `mlp:IN-HIDDEN-...-OUT` with custom layer sizes, such as `mlp:784-300-100-10`.
///
/// # Errors
/// If the name is unknown, or its layer sizes are invalid or exceed the limits. The message describes what is
/// accepted.
pub fn by_name(name: &str) -> Result<Box<dyn Model>, ModelError> {
    match name {
        "softmax" => Ok(Box::new(Mlp::new(&[784, 10]))),
        "2nn" => Ok(Box::new(Mlp::new(&[784, 200, 200, 10]))),
        "cnn" => Ok(Box::new(Cnn::new())),
        _ => match name.strip_prefix("mlp:") {
            Some(sizes) => Ok(Box::new(Mlp::new(&checked_sizes(name, sizes)?))),
            None => Err(ModelError::Unknown { name: name.to_owned() }),
        },
    }
}

fn checked_sizes(name: &str, list: &str) -> Result<Vec<usize>, ModelError> {
    let mut sizes = Vec::new();
    for item in list.split('-') {
        // `parse` would accept a plus sign, and two names would then mean one model.
        let digits = !item.is_empty() && item.bytes().all(|b| b.is_ascii_digit());
        let size = item.parse().ok().filter(|&size| digits && (1..=PARAMETERS_MAX).contains(&size));
        sizes.push(size.ok_or_else(|| ModelError::Size { name: name.to_owned(), found: item.to_owned() })?);
    }
    if sizes.len() < 2 {
        return Err(ModelError::TooFew { name: name.to_owned(), found: sizes.len() });
    }
    if sizes.len() - 1 > LAYERS_MAX {
        return Err(ModelError::TooManyLayers { name: name.to_owned(), found: sizes.len() - 1 });
    }
    let parameter_count = sizes.windows(2).try_fold(0_usize, |total, pair| {
        total
            .checked_add(pair[0].checked_mul(pair[1])?)?
            .checked_add(pair[1])
            .filter(|&t| t <= PARAMETERS_MAX)
    });
    parameter_count.map(|_| sizes).ok_or_else(|| ModelError::TooLarge { name: name.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use windlass_common::layout::Layout;

    fn parameter_count(name: &str) -> u64 {
        Layout::new(by_name(name).unwrap().variables()).unwrap().total()
    }

    #[test]
    fn parameter_counts_match_the_papers() {
        assert_eq!(parameter_count("softmax"), 7_850);
        assert_eq!(parameter_count("2nn"), 199_210);
        assert_eq!(parameter_count("cnn"), 1_663_370);
        assert_eq!(parameter_count("mlp:784-300-100-10"), 266_610);
        assert_eq!(parameter_count("mlp:1-1"), 2);
    }

    #[test]
    fn variables_have_descriptive_names() {
        let names =
            |model| by_name(model).unwrap().variables().into_iter().map(|v| v.name).collect::<Vec<_>>();
        assert_eq!(names("softmax"), ["dense1/weight", "dense1/bias"]);
        assert_eq!(names("2nn")[2..4], ["dense2/weight", "dense2/bias"]);
        assert_eq!(names("cnn")[..3], ["conv1/weight", "conv1/bias", "conv2/weight"]);
    }

    #[test]
    fn invalid_names_are_rejected_with_a_hint() {
        let error = |name: &str| by_name(name).unwrap_err().to_string();
        assert_eq!(
            error("resnet"),
            "unknown model resnet; hint: use softmax, 2nn, cnn, mlp:IN-HIDDEN-...-OUT, logistic, linear, fm:FACTORS or mf:FACTORS"
        );
        assert!(error("").contains("hint: use softmax"));
        assert!(error("mlp:").contains("invalid layer size \"\""));
        assert!(error("mlp:784").contains("at least the numbers of features and classes"));
        assert!(error("mlp:784-0-10").contains("invalid layer size \"0\""));
        assert!(error("mlp:784--10").contains("invalid layer size \"\""));
        assert!(error("mlp:784-+3-10").contains("invalid layer size \"+3\""));
        assert!(error("mlp:784-ten").contains("\"ten\""));
        assert!(error("mlp:99999999999999999999999-10").contains("invalid layer size"));
        assert!(error("mlp:4000000000-4000000000").contains("more than 4294967296 parameters"));
        assert!(error("mlp:4000000000-4000000000-4000000000").contains("more than"));
        assert!(error(&format!("mlp:1{}", "-1".repeat(65))).contains("65 layers"));
    }
}
