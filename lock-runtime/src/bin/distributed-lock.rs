//! The command-line tool for operators.

fn main() -> std::process::ExitCode {
    lock_runtime::cli::main(std::env::args_os())
}
