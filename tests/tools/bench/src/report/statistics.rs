//! Medians, means and ratios. All return `None` for an empty input.

pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let sorted = sorted(values);
    let middle = sorted.len() / 2;
    let upper = *sorted.get(middle)?;
    if sorted.len() % 2 == 1 {
        return Some(upper);
    }
    Some(f64::midpoint(*sorted.get(middle - 1)?, upper))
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

fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
}

#[cfg(test)]
mod tests {

    use super::{median, ratio};

    #[test]
    fn median_handles_odd_and_even_counts() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }

    #[test]
    fn ratio_compares_values_of_same_round() {
        // The machine was twice as slow in the second round.
        assert_eq!(ratio(&[11.0, 22.0, 11.0], &[10.0, 20.0, 10.0]), Some(1.1));
        // A round that is missing from either list is ignored.
        assert_eq!(ratio(&[11.0], &[10.0, 20.0]), Some(1.1));
        assert_eq!(ratio(&[], &[10.0]), None);
    }
}
