//! Parses the flag values that have no type of their own in the plan.

use std::str::FromStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use windlass_common::duration;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{Cadence, KEEP_ALL, KEEP_MAX, Sampler};

/// A value of a flag: its name, the variant that it stands for, and its help.
pub(super) type Choice<T> = (&'static str, T, Option<&'static str>);

/// Parses an enum of a crate that does not depend on clap.
pub(super) fn one_of<T: Copy + Send + Sync>(
    choices: &'static [Choice<T>],
) -> impl TypedValueParser<Value = T> {
    let names = choices.iter().map(|&(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(names)
        .map(move |name| choices.iter().find(|choice| choice.0 == name).expect("clap has matched it").1)
}

/// Parses `COLUMN=VALUE,...`, where the values are one CSV row.
pub(crate) fn categories(text: &str) -> Result<(String, Vec<String>), &'static str> {
    const EXPECTED: &str = "expected a column and its categories, such as color=red,green,blue";
    let (column, values) = text.split_once('=').ok_or(EXPECTED)?;
    let reader = csv::ReaderBuilder::new().has_headers(false).from_reader(values.as_bytes());
    match &Vec::from_iter(reader.into_records())[..] {
        [Ok(row)] => {
            Ok((column.trim().to_owned(), row.iter().map(|value| value.trim().to_owned()).collect()))
        }
        _ => Err(EXPECTED),
    }
}

/// The value of `--lr`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum LearningRate {
    Value(f64),
    /// `windlass compare` tunes the learning rate of each mode.
    Auto,
}

impl FromStr for LearningRate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            number => number.parse().map(Self::Value).map_err(|_| "expected a number or `auto`"),
        }
    }
}

/// A count that may be `inf`, which is stored as `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OrInf<T>(pub(crate) Option<T>);

impl<T: FromStr> FromStr for OrInf<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "inf" => Ok(Self(None)),
            number => {
                number.parse().map(|n| Self(Some(n))).map_err(|_| "expected a non-negative integer or `inf`")
            }
        }
    }
}

/// Parses `--sync-every`. A bare number counts steps.
pub(super) fn sync_interval(text: &str) -> Result<Cadence, String> {
    match text.strip_suffix("steps").unwrap_or(text).parse() {
        Ok(0) => Err("expected at least one step".into()),
        Ok(steps) => Ok(Cadence::Steps(steps)),
        Err(_) => match duration::parse(text).map_err(|error| error.to_string())? {
            time if time.subsec_nanos() == 0 => Ok(Cadence::Seconds(time.as_secs())),
            _ => {
                Err("expected a number of steps or a whole number of seconds, such as `100` or `60s`".into())
            }
        },
    }
}

/// Parses `--keep`.
pub(super) fn keep(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(count @ 1..=KEEP_MAX) => Ok(count),
        _ if text == "all" => Ok(KEEP_ALL),
        _ => Err(format!("expected a number from 1 to {KEEP_MAX}, or `all`")),
    }
}

/// Parses `--sampler`.
pub(super) fn sampler(text: &str) -> Result<Sampler, &'static str> {
    const EXPECTED: &str = "expected `uniform`, `by-size`, `round-robin` or a list such as `list:0,1/2,3`";
    match text {
        "uniform" => Ok(Sampler::Uniform),
        "by-size" => Ok(Sampler::BySize),
        "round-robin" => Ok(Sampler::RoundRobin),
        list => {
            let round =
                |round: &str| round.split(',').map(|id| id.trim().parse().map_err(|_| EXPECTED)).collect();
            let rounds = list.strip_prefix("list:").ok_or(EXPECTED)?.split('/').map(round);
            Ok(Sampler::List { rounds: rounds.collect::<Result<_, _>>()? })
        }
    }
}

/// Parses `--variable`.
pub(super) fn variable(text: &str) -> Result<Variable, String> {
    let (name, sizes, init) = match text.split(':').collect::<Vec<_>>()[..] {
        [name, sizes] => (name, sizes, "zeros"),
        [name, sizes, init] => (name, sizes, init),
        _ => return Err("expected NAME:SHAPE or NAME:SHAPE:INIT, such as `weight:8x1:zeros`".into()),
    };
    let shape: Result<Vec<u64>, _> = sizes.split('x').map(str::parse).collect();
    let shape =
        shape.map_err(|_| format!("invalid shape `{sizes}`; hint: use `8x1`, or `10` for a vector"))?;
    let initial = match init.split_once('=') {
        None if init == "zeros" => Initializer::Zeros,
        None if init == "he-normal" => {
            let fan_in =
                shape[..shape.len() - 1].iter().try_fold(1_u64, |product, &d| product.checked_mul(d));
            Initializer::HeNormal { fan_in: fan_in.ok_or("the shape has too many elements")? }
        }
        Some(("he-normal", fan_in)) => Initializer::HeNormal {
            fan_in: fan_in.parse().map_err(|_| format!("invalid fan-in `{fan_in}`"))?,
        },
        _ => {
            return Err(format!(
                "unknown initializer `{init}`; hint: use zeros, he-normal or he-normal=FAN_IN"
            ));
        }
    };
    Ok(Variable { name: name.to_owned(), shape, initial })
}

/// Parses `--target`, whose range depends on the metric.
pub(super) fn target(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|value: &f64| value.is_finite()).ok_or("expected a number, such as `0.95`")
}

/// Parses a learning rate of `--grid` or `--mode-lrs`.
pub(super) fn positive_lr(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|lr: &f64| *lr > 0.0 && lr.is_finite()).ok_or("expected a learning rate above 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_parsed() {
        assert_eq!(variable("weight:8x1:zeros"), Ok(Variable::new("weight", &[8, 1], Initializer::Zeros)));
        assert_eq!(variable("bias:1"), Ok(Variable::new("bias", &[1], Initializer::Zeros)));
        let he = |fan_in| Initializer::HeNormal { fan_in };
        assert_eq!(variable("a/w:5x5x3x8:he-normal"), Ok(Variable::new("a/w", &[5, 5, 3, 8], he(75))));
        assert_eq!(variable("w:10:he-normal"), Ok(Variable::new("w", &[10], he(1))));
        assert_eq!(variable("w:10:he-normal=7"), Ok(Variable::new("w", &[10], he(7))));
        for text in
            ["", "w", "w:", "w:8x", "w:-1", "w:8:ones", "w:8:zeros:more", "w:8:he-normal=x", "w:8:zeros=1"]
        {
            assert!(variable(text).is_err(), "{text}");
        }
    }

    #[test]
    fn counts_may_be_infinite() {
        assert_eq!(["inf", "0"].map(str::parse), [Ok(OrInf(None)), Ok(OrInf(Some(0_u64)))]);
        assert!("-1".parse::<OrInf<u64>>().is_err() && "".parse::<OrInf<u64>>().is_err());
    }

    #[test]
    fn sync_intervals_are_steps_or_time() {
        let parsed = ["100", "100steps", "60s", "1h"].map(|text| sync_interval(text).unwrap());
        assert_eq!(
            parsed,
            [Cadence::Steps(100), Cadence::Steps(100), Cadence::Seconds(60), Cadence::Seconds(3600)]
        );
        for text in ["0", "0s", "500ms", "1.5s", "never"] {
            assert!(sync_interval(text).is_err(), "{text}");
        }
    }

    #[test]
    fn samplers_are_parsed() {
        assert_eq!(sampler("by-size"), Ok(Sampler::BySize));
        assert_eq!(sampler("list:0,1/2, 3"), Ok(Sampler::List { rounds: vec![vec![0, 1], vec![2, 3]] }));
        assert!(sampler("list:").is_err() && sampler("best").is_err());
    }
}
