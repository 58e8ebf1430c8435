//! Maps data values to pixel positions, and chooses round numbers for ticks.

/// An axis from `low` to `high`, drawn between two coordinates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Axis {
    low: f64,
    high: f64,
    scale: Scale,
    /// The pixel position of `low`.
    from_px: f64,
    /// The pixel position of `high`.
    to_px: f64,
}

/// How values are spread over an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scale {
    Linear,
    /// A logarithmic scale, which requires positive values.
    Log,
}

/// The largest absolute value of an axis bound. Beyond it, a default range is used.
const MAGNITUDE_MAX: f64 = 1e18;

impl Axis {
    /// Creates an axis from `low` to `high`. An empty range is widened, and an invalid one is replaced with a
    /// default.
    pub(crate) fn new(scale: Scale, low: f64, high: f64, from_px: f64, to_px: f64) -> Self {
        let (low, high) = match scale {
            // No real measurement exceeds this magnitude, and the tick arithmetic would break down beyond it.
            _ if !(low.abs() <= MAGNITUDE_MAX && high.abs() <= MAGNITUDE_MAX && low <= high) => (1.0, 10.0),
            Scale::Linear if high - low <= 1e-9 * high.abs().max(1e-3) => (low - 0.5, high + 0.5),
            Scale::Log if low <= 1.0 / MAGNITUDE_MAX => (1.0, 10.0),
            Scale::Log if high / low < 1.01 => (low / 2.0, high * 2.0),
            _ => (low, high),
        };
        Self { low, high, scale, from_px, to_px }
    }

    /// Creates a linear axis whose bounds are rounded outward to ticks.
    pub(crate) fn with_round_bounds(low: f64, high: f64, ticks_max: usize, from_px: f64, to_px: f64) -> Self {
        let exact = Self::new(Scale::Linear, low, high, from_px, to_px);
        let step = exact.tick_step(ticks_max);
        let (low, high) =
            ((exact.low / step + 1e-9).floor() * step, (exact.high / step - 1e-9).ceil() * step);
        Self::new(Scale::Linear, low, high, from_px, to_px)
    }

    /// Ends the axis at `limit` if it would extend beyond that, as an axis of percentages must not.
    pub(crate) fn at_most(self, limit: Option<f64>) -> Self {
        Self {
            high: limit.filter(|&limit| self.low < limit).map_or(self.high, |limit| limit.min(self.high)),
            ..self
        }
    }

    pub(crate) fn low(&self) -> f64 {
        self.low
    }

    pub(crate) fn high(&self) -> f64 {
        self.high
    }

    /// Returns the pixel positions of the low and the high end.
    pub(crate) fn ends_px(&self) -> (f64, f64) {
        (self.from_px, self.to_px)
    }

    /// Returns the pixel position of a value. Values outside the axis range are not clamped.
    pub(crate) fn position_px(&self, value: f64) -> f64 {
        let fraction = match self.scale {
            Scale::Linear => (value - self.low) / (self.high - self.low),
            Scale::Log => (value / self.low).ln() / (self.high / self.low).ln(),
        };
        self.from_px + fraction * (self.to_px - self.from_px)
    }

    /// Returns round tick values within the axis, up to about `ticks_max` of them.
    pub(crate) fn ticks(&self, ticks_max: usize) -> Vec<f64> {
        match self.scale {
            Scale::Linear => {
                let step = self.tick_step(ticks_max);
                let (first, last) = ((self.low / step - 1e-6).ceil(), (self.high / step + 1e-6).floor());
                (0..=(last - first).clamp(0.0, 100.0) as usize).map(|i| (first + i as f64) * step).collect()
            }
            Scale::Log => self.log_ticks(ticks_max),
        }
    }

    fn log_ticks(&self, ticks_max: usize) -> Vec<f64> {
        let (first, last) = (self.low.log10().floor() as i32, self.high.log10().ceil() as i32);
        let within = |multiples: &[f64], stride: i32| {
            let decades = (first..=last).filter(|decade| decade.rem_euclid(stride) == 0);
            let all = decades.flat_map(|decade| multiples.iter().map(move |m| m * 10_f64.powi(decade)));
            all.filter(|tick| (self.low * 0.999..=self.high * 1.001).contains(tick)).collect::<Vec<_>>()
        };
        let finest_first: [(&[f64], i32); 6] =
            [(&[1.0, 2.0, 5.0], 1), (&[1.0, 3.0], 1), (&[1.0], 1), (&[1.0], 2), (&[1.0], 3), (&[1.0], 6)];
        let candidates = finest_first.map(|(multiples, stride)| within(multiples, stride));
        if let Some(ticks) =
            candidates.into_iter().find(|ticks| (2..=ticks_max.max(2)).contains(&ticks.len()))
        {
            return ticks;
        }
        // The range spans less than a factor of about two, so use linear ticks.
        Self { scale: Scale::Linear, ..*self }.ticks(ticks_max)
    }

    /// Returns the spacing between ticks, which is 1, 2 or 5 times a power of ten.
    fn tick_step(&self, ticks_max: usize) -> f64 {
        let raw = (self.high - self.low) / ticks_max.max(1) as f64;
        let decade = 10_f64.powf(raw.log10().floor());
        let multiple = [1.0, 2.0, 5.0].into_iter().find(|multiple| multiple * decade >= raw * 0.999);
        multiple.unwrap_or(10.0) * decade
    }
}

/// Returns the lowest and the highest value.
pub(crate) fn extent(values: impl IntoIterator<Item = f64>) -> (f64, f64) {
    let empty = (f64::INFINITY, f64::NEG_INFINITY);
    values.into_iter().fold(empty, |(low, high), value| (low.min(value), high.max(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round() {
        let axis = Axis::new(Scale::Linear, 3.0, 97.0, 0.0, 100.0);
        assert_eq!(axis.ticks(5), [20.0, 40.0, 60.0, 80.0]);
        let axis = Axis::with_round_bounds(91.3, 98.2, 5, 0.0, 100.0);
        assert_eq!((axis.low(), axis.high()), (90.0, 100.0));
        assert_eq!(Axis::new(Scale::Log, 3e5, 4e8, 0.0, 1.0).ticks(5), [1e6, 1e7, 1e8]);
        assert_eq!(Axis::new(Scale::Log, 9e5, 2.1e7, 0.0, 1.0).ticks(6), [1e6, 2e6, 5e6, 1e7, 2e7]);
        assert_eq!(Axis::new(Scale::Log, 3.0, 4.5, 0.0, 1.0).ticks(4), [3.0, 3.5, 4.0, 4.5]);
    }

    #[test]
    fn every_axis_can_be_drawn() {
        let edges = [0.0, 1.0, -5.0, 1e-300, 1e300, f64::NAN, f64::INFINITY];
        for scale in [Scale::Linear, Scale::Log] {
            for (low, high) in edges.iter().flat_map(|low| edges.iter().map(move |high| (*low, *high))) {
                let axis = Axis::new(scale, low, high, 10.0, 90.0);
                let ticks = axis.ticks(5);
                assert!(ticks.len() <= 101 && ticks.iter().all(|tick| axis.position_px(*tick).is_finite()));
                assert!((axis.position_px(axis.low()) - 10.0).abs() < 1e-6, "{scale:?} {low} {high}");
            }
        }
    }

    #[test]
    fn values_map_to_pixels() {
        assert_eq!(Axis::new(Scale::Linear, 0.0, 10.0, 100.0, 0.0).position_px(2.5), 75.0);
        assert!((Axis::new(Scale::Log, 1.0, 100.0, 0.0, 100.0).position_px(10.0) - 50.0).abs() < 1e-9);
    }
}
