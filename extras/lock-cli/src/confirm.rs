//! Asks the operator before a change that cannot be undone.

use std::io::{self, IsTerminal, Write};

use crate::CliError;

/// Returns true if the operator answers `question` with yes.
///
/// Fails if stdin is not a terminal, because the operator then cannot confirm. `action` completes
/// the hint "pass `--yes` to …".
pub(crate) fn ask(action: &str, question: &str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "cannot ask for confirmation, because stdin is not a terminal; pass `--yes` to {action}"
        )));
    }
    eprint!("{question} [y/N] ");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
