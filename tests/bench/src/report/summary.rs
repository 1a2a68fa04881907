//! The table of the figures to reach, with what was measured beside each.

use crate::report::table::{aligned, number};
use crate::report::{Limit, Row, Verdict};

/// A line for each check.
#[must_use]
pub(crate) fn summary(rows: &[Row]) -> String {
    let head = ["row", "what", "measured", "reach", ""].map(str::to_owned);
    let mut lines = vec![head.to_vec()];
    for row in rows {
        lines.extend(row.verdicts().iter().map(|verdict| line(row, verdict)));
    }
    aligned(&lines)
}

fn line(row: &Row, verdict: &Verdict) -> Vec<String> {
    let limit = match verdict.limit {
        Limit::AtMost(limit) => format!("≤ {}", number(Some(limit))),
        Limit::AtLeast(limit) => format!("≥ {}", number(Some(limit))),
    };
    let reached = match (verdict.measured, verdict.reached) {
        (None, _) => "not measured",
        (Some(_), true) => "reached",
        (Some(_), false) => "missed",
    };
    vec![
        row.name.clone(),
        format!("{}: {}", row.what, verdict.text),
        number(verdict.measured),
        limit,
        reached.to_owned(),
    ]
}

#[cfg(test)]
mod tests {
    //! Reached, missed, and not measured.

    use super::summary;
    use crate::report::{Check, Row};

    #[test]
    fn each_check_says_whether_it_is_reached() {
        let mut row = Row::new(1, "call", "one task")
            .check(Check::value("p50", "ours", "p50").at_most(2.0))
            .check(Check::value("calls", "ours", "calls").at_least(9.0))
            .check(Check::value("p50 of another", "peer", "p50").at_most(2.0));
        row.variant("ours").round(&[("p50", 1.5), ("calls", 8.0)]);
        let expected = "\
            | row  | what                     | measured | reach  |              |\n\
            | ---- | ------------------------ | -------: | ------ | ------------ |\n\
            | call | one task: p50            |     1.50 | ≤ 2.00 | reached      |\n\
            | call | one task: calls          |     8.00 | ≥ 9.00 | missed       |\n\
            | call | one task: p50 of another |        – | ≤ 2.00 | not measured |\n";
        assert_eq!(summary(&[row]), expected);
    }
}
