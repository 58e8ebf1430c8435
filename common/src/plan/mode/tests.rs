//! Tests the parsing and serialization of modes, and checks the staleness scaling factors against the papers.

use proptest::prelude::*;

use super::*;

/// The staleness scaling that `hinge:10:4` should parse to.
const HINGE: StalenessScaling = StalenessScaling::Hinge { a: 10.0, b: 4.0 };

#[test]
fn scaling_factors_match_the_papers() {
    let factors = |scaling: &str, staleness: [u64; 4]| {
        let scaling: StalenessScaling = scaling.parse().unwrap();
        staleness.map(|staleness| scaling.factor(staleness))
    };
    assert_eq!(factors("none", [0, 1, 7, u64::MAX]), [1.0; 4]);
    assert_eq!(factors("inverse", [0, 1, 2, 8]), [1.0, 1.0, 0.5, 0.125]);
    assert_eq!(factors("polynomial", [0, 3, 8, 99]), [1.0, 0.5, 1.0 / 3.0, 0.1]);
    assert_eq!(factors("polynomial:1", [0, 1, 3, 9]), [1.0, 0.5, 0.25, 0.1]);
    assert_eq!(factors("polynomial:0", [0, 1, 3, 9]), [1.0; 4]);
    assert_eq!(factors("hinge:10:4", [0, 4, 5, 14]), [1.0, 1.0, 1.0 / 11.0, 1.0 / 101.0]);
}

#[test]
fn scalings_round_trip_through_text() {
    for text in ["none", "inverse", "polynomial:0.5", "polynomial:2", "hinge:10:4", "hinge:0.25:0"] {
        assert_eq!(text.parse::<StalenessScaling>().unwrap().to_string(), text);
    }
    assert_eq!("hinge:10:4".parse(), Ok(HINGE));
    assert_eq!("polynomial".parse(), Ok(StalenessScaling::Polynomial { exponent: 0.5 }));
    for text in ["", "None", "inverse:1", "polynomial:1:2", "hinge", "hinge:10"] {
        assert!(text.parse::<StalenessScaling>().unwrap_err().contains("use none, inverse"), "{text}");
    }
    for text in
        ["polynomial:", "polynomial:-1", "polynomial:nan", "polynomial:101", "hinge:x:1", "hinge:1:inf"]
    {
        assert!(text.parse::<StalenessScaling>().unwrap_err().contains("number from 0 to"), "{text}");
    }
}

#[test]
fn modes_round_trip_through_toml() {
    for scaling in ["none", "inverse", "polynomial:0.5", "hinge:10:4"] {
        let text = format!("name = \"async\"\nscaling = \"{scaling}\"\n");
        let mode: Mode = toml::from_str(&text).unwrap();
        assert_eq!(mode, Mode::Async { scaling: scaling.parse().unwrap(), compensation: None, in_flight: 1 });
        assert_eq!(toml::to_string(&mode).unwrap(), text);
    }
    let none = Mode::Async { scaling: StalenessScaling::None, compensation: None, in_flight: 1 };
    assert_eq!(toml::from_str("name = \"async\""), Ok(none));
    assert!(toml::from_str::<Mode>("name = \"async\"\nscaling = \"hinge\"").is_err());
}

#[test]
fn in_flight_is_serialized_only_when_not_the_default() {
    for (text, in_flight) in [("", 1), ("in_flight = 2\n", 2)] {
        let text = format!("name = \"ssp\"\nstaleness = 3\nscaling = \"none\"\n{text}");
        let mode: Mode = toml::from_str(&text).unwrap();
        let (scaling, compensation) = (StalenessScaling::None, None);
        assert_eq!(mode, Mode::Ssp { staleness: Some(3), scaling, compensation, in_flight });
        assert_eq!((mode.in_flight(), toml::to_string(&mode).unwrap()), (in_flight, text));
    }
    assert!(toml::from_str::<Mode>("name = \"sync\"\nin_flight = 2").is_err());
}

#[test]
fn two_in_flight_require_a_positive_staleness_bound() {
    let (scaling, compensation) = (StalenessScaling::None, None);
    let ssp = |staleness, in_flight| Mode::Ssp { staleness, scaling, compensation, in_flight };
    for mode in [ssp(Some(0), 1), ssp(Some(1), 2), ssp(None, 2)] {
        assert_eq!(mode.check_in_flight(), Ok(()), "{mode:?}");
    }
    let error_message = |mode: Mode| mode.check_in_flight().unwrap_err().to_string();
    assert!(
        error_message(ssp(Some(0), 2))
            .starts_with("`--in-flight` cannot be 2; hint: in ssp, use `--staleness 1`")
    );
    for in_flight in [0, 3] {
        let wrong = error_message(Mode::Async { scaling, compensation, in_flight });
        assert_eq!(wrong, format!("`--in-flight` cannot be {in_flight}; hint: use 1 or 2"));
    }
}

proptest! {
    #[test]
    fn compensation_lambda_round_trips_through_toml(lambda in 0.0_f32..=f32::MAX, small in 0.0_f32..1.0, bound: Option<u32>) {
        for lambda in [lambda, small, small * 1e-38, 0.0, f32::MIN_POSITIVE] {
            let (scaling, compensation) = (StalenessScaling::Inverse, Some(lambda));
            let staleness = bound.map(u64::from);
            let in_flight = 1;
            let modes = [
                Mode::Async { scaling, compensation, in_flight },
                Mode::Ssp { staleness, scaling, compensation, in_flight },
            ];
            for mode in modes {
                let text = toml::to_string(&mode).unwrap();
                let read: Mode = toml::from_str(&text).unwrap();
                prop_assert_eq!(&read, &mode, "{}", text);
                prop_assert_eq!(read.compensation().is_some(), lambda != 0.0);
            }
        }
    }

    #[test]
    fn scaling_factor_never_grows_with_staleness(exponent in 0.0..4.0_f64, a in 0.0..100.0_f64, b in 0.0..50.0_f64, staleness in 0_u64..1000) {
        use StalenessScaling as S;
        for scaling in [S::None, S::Inverse, S::Polynomial { exponent }, S::Hinge { a, b }] {
            let (now, later) = (scaling.factor(staleness), scaling.factor(staleness + 1));
            prop_assert!(later <= now && later > 0.0 && now <= 1.0, "{}: {} then {}", scaling, now, later);
            prop_assert_eq!(scaling.factor(0), 1.0);
            prop_assert_eq!(scaling.to_string().parse(), Ok(scaling));
        }
    }
}
