//! Parses, formats and validates optimizer settings.

use std::fmt;
use std::str::FromStr;

use super::Optimizer;

/// An error from parsing an optimizer or validating its hyperparameters.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum OptimizerError {
    #[error("unknown optimizer {name:?}; hint: use one of {}", names())]
    Unknown { name: String },
    #[error("optimizer {optimizer} has no setting {setting:?}; hint: its settings are {known}")]
    UnknownSetting { optimizer: &'static str, setting: String, known: String },
    #[error("{setting} is specified twice for optimizer {optimizer}")]
    DuplicateSetting { optimizer: &'static str, setting: &'static str },
    #[error(
        "invalid setting {text:?} for optimizer {optimizer}; hint: use a name and a number, such as \
         weight_decay=0.01"
    )]
    Malformed { optimizer: &'static str, text: String },
    #[error(
        "{setting} of optimizer {optimizer} cannot be {found:?}; hint: use a value from {least:?} to \
         {most:?}"
    )]
    Range { optimizer: &'static str, setting: &'static str, found: f64, least: f64, most: f64 },
}

fn names() -> String {
    Optimizer::all().map(|optimizer| optimizer.name()).join(", ")
}

impl Optimizer {
    /// Checks that every hyperparameter is in range.
    ///
    /// # Errors
    /// Reports the first hyperparameter that is out of range, with its value and the valid range.
    pub fn check(&self) -> Result<(), OptimizerError> {
        let optimizer = self.name();
        let mut copy = *self;
        for setting in copy.hyperparameters() {
            if !setting.range.contains(setting.value) {
                let (least, most) = setting.range.into_inner();
                let (setting, found) = (setting.name, *setting.value);
                return Err(OptimizerError::Range { optimizer, setting, found, least, most });
            }
        }
        Ok(())
    }
}

impl FromStr for Optimizer {
    type Err = OptimizerError;

    /// Parses `adam` or `adam:beta1=0.9,epsilon=1e-8`, and validates the result. Omitted hyperparameters take
    /// their defaults.
    fn from_str(text: &str) -> Result<Self, OptimizerError> {
        let (name, assignments) = match text.split_once(':') {
            Some((name, assignments)) => (name.trim(), Some(assignments)),
            None => (text.trim(), None),
        };
        let mut optimizer = Self::all()
            .into_iter()
            .find(|known| known.name() == name)
            .ok_or_else(|| OptimizerError::Unknown { name: name.to_owned() })?;
        if let Some(assignments) = assignments {
            parse_hyperparameters(&mut optimizer, assignments)?;
        }
        optimizer.check()?;
        Ok(optimizer)
    }
}

fn parse_hyperparameters(optimizer: &mut Optimizer, assignments: &str) -> Result<(), OptimizerError> {
    let name = optimizer.name();
    let has_v0 = assignments.split(',').any(|text| text.split('=').next().map(str::trim) == Some("v0"));
    let unset = optimizer.v0_mut().and_then(|v0| {
        *v0 = has_v0.then_some(0.0);
        (!has_v0).then_some("v0")
    });
    let mut settings = optimizer.hyperparameters();
    let mut seen = Vec::new();
    for text in assignments.split(',') {
        let malformed = || OptimizerError::Malformed { optimizer: name, text: text.trim().to_owned() };
        let (key, number) = text.split_once('=').ok_or_else(malformed)?;
        let (key, number) = (key.trim(), number.trim());
        let Some(index) = settings.iter().position(|setting| setting.name == key) else {
            let known: Vec<_> = settings.iter().map(|setting| setting.name).chain(unset).collect();
            let (setting, known) = (key.to_owned(), known.join(", "));
            return Err(OptimizerError::UnknownSetting { optimizer: name, setting, known });
        };
        let setting = &mut settings[index];
        if seen.contains(&index) {
            return Err(OptimizerError::DuplicateSetting { optimizer: name, setting: setting.name });
        }
        seen.push(index);
        *setting.value = number.parse().map_err(|_| malformed())?;
    }
    Ok(())
}

impl fmt::Display for Optimizer {
    /// Writes the name and every hyperparameter, in the form that [`FromStr`] parses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        let mut separator = ':';
        let mut copy = *self;
        for setting in copy.hyperparameters() {
            write!(f, "{separator}{}={:?}", setting.name, setting.value)?;
            separator = ',';
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Adam, Adamw, FedYogi, Sgd};
    use super::*;

    #[test]
    fn optimizers_round_trip_through_text() {
        let adam = Adam { beta1: 0.5, epsilon: 1e-6, ..Adam::default() };
        assert_eq!("adam:beta1=0.5, epsilon=1e-6".parse(), Ok(Optimizer::Adam(adam)));
        assert_eq!("sgd".parse(), Ok(Optimizer::Sgd(Sgd::default())));
        let yogi = FedYogi { tau: 0.01, ..FedYogi::default() };
        assert_eq!("fedyogi:tau=0.01".parse(), Ok(Optimizer::FedYogi(yogi)));
        assert_eq!(Optimizer::FedYogi(yogi).to_string(), "fedyogi:beta1=0.9,beta2=0.99,tau=0.01");
        assert_eq!(
            Optimizer::Adam(adam).to_string(),
            "adam:beta1=0.5,beta2=0.999,epsilon=1e-6,weight_decay=0.0"
        );
        for optimizer in Optimizer::all() {
            assert_eq!(optimizer.to_string().parse(), Ok(optimizer));
        }
    }

    #[test]
    fn the_initial_second_moment_can_be_set() {
        for name in ["fedadam", "fedyogi", "fedadagrad"] {
            let (unset, set): (Optimizer, Optimizer) =
                (name.parse().unwrap(), format!("{name}:v0=0").parse().unwrap());
            assert_eq!((unset.initial_state(), set.initial_state()), (vec![0.0, 1e-6], vec![0.0, 0.0]));
            assert_eq!(set.to_string().parse(), Ok(set));
            assert_eq!(toml::from_str(&toml::to_string(&set).unwrap()), Ok(set));
        }
    }

    #[test]
    fn optimizers_round_trip_through_toml() {
        let read = |text: &str| toml::from_str::<Optimizer>(text);
        let adam = Adam { beta1: 0.5, weight_decay: 1.0, ..Adam::default() };
        assert_eq!(read("name = \"adam\"\nbeta1 = 0.5\nweight_decay = 1"), Ok(Optimizer::Adam(adam)));
        assert_eq!(read("name = \"adamw\""), Ok(Optimizer::Adamw(Adamw::default())));
        for mut optimizer in Optimizer::all() {
            let written = toml::to_string(&optimizer).unwrap();
            assert_eq!(read(&written), Ok(optimizer), "{written}");
            for setting in optimizer.hyperparameters() {
                assert!(written.contains(&format!("{} = ", setting.name)), "{written}");
            }
        }
    }

    #[test]
    fn invalid_flags_have_descriptive_errors() {
        let error = |text: &str| text.parse::<Optimizer>().unwrap_err().to_string();
        assert_eq!(
            error("adm"),
            "unknown optimizer \"adm\"; hint: use one of sgd, momentum, nesterov, adagrad, rmsprop, adam, \
             adamw, fedadagrad, fedadam, fedyogi, delayed, ftrl"
        );
        assert!(error("").starts_with("unknown optimizer \"\""));
        assert!(error("Adam").starts_with("unknown optimizer \"Adam\""));
        assert_eq!(
            error("adam:beta3=0.1"),
            "optimizer adam has no setting \"beta3\"; hint: its settings are beta1, beta2, epsilon, \
             weight_decay"
        );
        assert_eq!(error("momentum:mu=0.9,mu=0.8"), "mu is specified twice for optimizer momentum");
        assert_eq!(
            error("fedadagrad:beta2=0.9"),
            "optimizer fedadagrad has no setting \"beta2\"; hint: its settings are beta1, tau, v0"
        );
        assert!(error("fedadam:weight_decay=0.1").contains("its settings are beta1, beta2, tau"));
        for text in
            ["sgd:", "sgd:weight_decay", "sgd:weight_decay=", "sgd:weight_decay=x", "sgd:weight_decay=0,"]
        {
            assert!(error(text).contains("use a name and a number"), "{text}: {}", error(text));
        }
        assert_eq!(
            error("adam:beta1=1"),
            "beta1 of optimizer adam cannot be 1.0; hint: use a value from 0.0 to 0.999999"
        );
    }

    #[test]
    fn invalid_toml_has_descriptive_errors() {
        let error = |text: &str| toml::from_str::<Optimizer>(text).unwrap_err().to_string();
        let unknown = error("name = \"adm\"");
        assert!(
            unknown.contains("adm") && Optimizer::all().iter().all(|o| unknown.contains(o.name())),
            "{unknown}"
        );
        assert!(error("beta1 = 0.9").contains("name"));
        assert!(error("name = \"sgd\"\nbeta1 = 0.9").contains("beta1"));
        assert!(error("name = \"adam\"\nbeta1 = \"much\"").contains("much"));
        assert!(error("name = \"adam\"\nbeta1 = 0.9\nbeta1 = 0.8").contains("beta1"));
    }

    #[test]
    fn every_hyper_parameter_has_a_range() {
        for mut optimizer in Optimizer::all() {
            assert_eq!(optimizer.check(), Ok(()));
            for index in 0..optimizer.hyperparameters().len() {
                for wrong in [-0.1, f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1e9] {
                    let mut other = optimizer;
                    let setting = other.hyperparameters().swap_remove(index);
                    let name = setting.name;
                    *setting.value = wrong;
                    let sentence = other.check().unwrap_err().to_string();
                    let expected = format!("{name} of optimizer {} cannot be {wrong:?}", optimizer.name());
                    assert!(sentence.starts_with(&expected), "{sentence}");
                }
            }
        }
    }

    #[test]
    fn ranges_exclude_values_that_degenerate_in_f32() {
        assert!("adam:epsilon=0".parse::<Optimizer>().is_err());
        assert!("adam:epsilon=1e-46".parse::<Optimizer>().is_err());
        assert!("fedadam:tau=1e-19".parse::<Optimizer>().is_err());
        assert!("momentum:mu=0.99999999".parse::<Optimizer>().is_err());
        assert!(("momentum:mu=0.999999".parse::<Optimizer>()).is_ok());
    }
}
