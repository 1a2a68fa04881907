//! Medians, percentiles and ratios. All return `None` for an empty input.

pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let sorted = sorted(values);
    let middle = sorted.len() / 2;
    let upper = *sorted.get(middle)?;
    if sorted.len() % 2 == 1 {
        return Some(upper);
    }
    Some(f64::midpoint(*sorted.get(middle - 1)?, upper))
}

/// Returns the nearest-rank percentile. `part` is between 0 and 1.
pub(crate) fn percentile(values: &[f64], part: f64) -> Option<f64> {
    let sorted = sorted(values);
    let rank = (part * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.clamp(1, sorted.len().max(1)) - 1).copied()
}

pub(crate) fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

/// The median of the ratios within each round. Unlike the ratio of the medians, it cancels out
/// changes of the machine's speed.
pub(crate) fn ratio(values: &[f64], base: &[f64]) -> Option<f64> {
    let ratios: Vec<_> = values.iter().zip(base).map(|(value, base)| value / base).collect();
    median(&ratios)
}

/// Picks at most `most` evenly spaced values.
pub(crate) fn thinned(values: &[f64], most: usize) -> Vec<f64> {
    let sorted = sorted(values);
    if sorted.len() <= most || most < 2 {
        return sorted;
    }
    let last = sorted.len() - 1;
    (0..most).map(|step| sorted[step * last / (most - 1)]).collect()
}

fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
}

#[cfg(test)]
mod tests {

    use super::{mean, median, percentile, ratio, thinned};

    #[test]
    fn median_handles_odd_and_even_counts() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let values: Vec<_> = (1..=200).map(f64::from).collect();
        assert_eq!(percentile(&values, 0.5), Some(100.0));
        assert_eq!(percentile(&values, 0.99), Some(198.0));
        assert_eq!(percentile(&values, 1.0), Some(200.0));
        assert_eq!(percentile(&[7.0], 0.01), Some(7.0));
        assert_eq!(percentile(&[], 0.5), None);
        assert_eq!(mean(&[1.0, 2.0]), Some(1.5));
    }

    #[test]
    fn ratio_compares_values_of_same_round() {
        // The machine was twice as slow in the second round.
        assert_eq!(ratio(&[11.0, 22.0, 11.0], &[10.0, 20.0, 10.0]), Some(1.1));
        // A round that is missing from either list is ignored.
        assert_eq!(ratio(&[11.0], &[10.0, 20.0]), Some(1.1));
        assert_eq!(ratio(&[], &[10.0]), None);
    }

    #[test]
    fn downsampling_keeps_minimum_and_maximum() {
        let values: Vec<_> = (0..1000).map(f64::from).collect();
        let thin = thinned(&values, 11);
        assert_eq!((thin.len(), thin[0], thin[10]), (11, 0.0, 999.0));
        assert_eq!(thinned(&[2.0, 1.0], 10), [1.0, 2.0]);
    }
}
