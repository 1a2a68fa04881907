//! Formats a scenario as a Markdown table.

use crate::report::{Scenario, Variant, statistics};

/// Each variant gets a line with its medians, and with their ratios to each base.
pub(crate) fn table(scenario: &Scenario) -> String {
    let compared = scenario
        .bases
        .iter()
        .flat_map(|base| scenario.figures.iter().map(move |figure| (base, figure)));
    let mut head = vec!["variant".to_owned()];
    head.extend(scenario.figures.iter().map(|(name, unit)| match *unit {
        "" => (*name).to_owned(),
        unit => format!("{name} ({unit})"),
    }));
    head.extend(
        compared
            .clone()
            .map(|(base, (figure, _))| format!("× {base} ({figure})")),
    );
    let cells = |variant: &Variant| {
        let medians = scenario
            .figures
            .iter()
            .map(|(name, _)| statistics::median(&variant.values(name)));
        let ratios = compared
            .clone()
            .map(|(base, (figure, _))| scenario.ratio(variant, base, figure));
        [variant.name.clone()]
            .into_iter()
            .chain(medians.chain(ratios).map(number))
            .collect()
    };
    let rule = vec!["--:".to_owned(); head.len()];
    let lines: Vec<_> = [head, rule]
        .into_iter()
        .chain(scenario.variants.iter().map(cells))
        .collect();

    let rtt = scenario.rtt.map(|rtt| format!(" (rtt {rtt:?})")).unwrap_or_default();
    let mut text = format!("### {}: {}{rtt}\n\n", scenario.name, scenario.description);
    for line in &lines {
        for (column, cell) in line.iter().enumerate() {
            let width = lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
            text += &format!("| {cell:>width$} ");
        }
        text += "|\n";
    }
    for variant in &scenario.variants {
        let failures = (!variant.failures.is_empty()).then(|| variant.failures.to_string());
        for error in failures.iter().chain(&variant.failed) {
            text += &format!("\n{}: {error}\n", variant.name);
        }
    }
    for note in &scenario.notes {
        text += &format!("\n{note}\n");
    }
    text
}

/// Formats about three significant digits, or a dash for `None`.
fn number(value: Option<f64>) -> String {
    match value {
        None => "–".to_owned(),
        Some(value @ 100.0..) => format!("{value:.0}"),
        Some(value @ 10.0..) => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::table;
    use crate::report::{Failures, Scenario};

    #[test]
    fn table_shows_medians_ratios_and_errors() {
        let mut scenario = Scenario::new("alone", "one task").base("raw").figures(&[("p50", "µs")]);
        scenario.variant("raw").round(&[("p50", 16.1)]);
        scenario.variant("ours").round(&[("p50", 161.0)]);
        scenario.variant("ours").failures = Failures::new(2, Some("timed out".to_owned()));
        scenario.variant("peer").failed = Some("did not start".to_owned());
        let expected = "### alone: one task\n\n\
            | variant | p50 (µs) | × raw (p50) |\n\
            |     --: |      --: |         --: |\n\
            |     raw |     16.1 |        1.00 |\n\
            |    ours |      161 |        10.0 |\n\
            |    peer |        – |           – |\n\
            \nours: 2 of its calls failed, for example: timed out\n\
            \npeer: did not start\n";
        assert_eq!(table(&scenario), expected);
    }
}
