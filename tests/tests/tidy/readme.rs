//! The README and the guide against the code and each other: tables, links, the Redis script, and
//! the texts that users search for.

use lock_tests::RedisServer;
use redis::Commands;

use crate::{assert_none, files, read, root};

#[test]
fn the_documentation_has_every_option_of_the_macro_once_and_in_order() {
    let macros = read("lock-macros/src/args.rs");
    let (_, options) = macros
        .split_once("const OPTIONS: ")
        .expect("the macro lists its options");
    let (_, options) = options.split_once('=').unwrap();
    let (options, _) = options.split_once(';').unwrap();
    let known: Vec<_> = options.split('"').skip(1).step_by(2).collect();
    assert!(known.contains(&"key"), "this test does not find the options: {known:?}");

    let page = read("lock-runtime/src/guide/attribute.md");
    let rows = table(&page, "| option |").into_iter().skip(2);
    let documented: Vec<_> = rows.map(|row| row.split('`').nth(1).unwrap_or(row)).collect();
    assert_eq!(
        documented, known,
        "left: the table of the guide; right: the macro's list"
    );

    let macros = read("lock-macros/src/lib.rs");
    let (_, listed) = macros.split_once("/// Options: ").unwrap();
    let (listed, _) = listed.split_once('.').unwrap();
    let listed: Vec<_> = listed.split('`').skip(1).step_by(2).collect();
    assert_eq!(
        listed, known,
        "left: the attribute's own documentation; right: the macro's list"
    );
}

#[test]
fn every_link_to_a_file_leads_to_one() {
    let mut findings = Vec::new();
    for file in files("", ".md") {
        let folder = root().join(&file.path);
        let folder = folder.parent().unwrap();
        for target in file.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let path = target.split('#').next().unwrap_or("");
            if !path.is_empty() && !path.contains("://") && !folder.join(path).exists() {
                findings.push(format!("{}: {target}", file.path));
            }
        }
    }
    assert_none("there is no such file", findings);
}

#[test]
fn the_readme_lists_every_page_of_the_guide() {
    let readme = read("README.md");
    let missing = files("lock-runtime/src/guide", ".md")
        .into_iter()
        .filter(|page| !readme.contains(&format!("({})", page.path)));
    assert_none("README.md does not link to this page", missing.map(|page| page.path));
}

/// The documentation tests have no sqlx, diesel-async, actix-web or tonic.
#[test]
fn the_example_accounts_runs_the_code_that_the_documentation_tests_leave_out() {
    let compact = |code: &str| code.split_whitespace().collect::<String>();
    let example = files("examples/accounts", ".rs").into_iter();
    let tested = compact(&example.map(|file| file.text).collect::<String>());
    let pages =
        ["transactions", "testing", "web_services"].map(|page| read(&format!("lock-runtime/src/guide/{page}.md")));
    let pages = pages.concat() + &read("README.md");
    let blocks: Vec<_> = pages
        .split("```")
        .filter_map(|block| block.strip_prefix("rust,ignore"))
        // A page may leave out what stands between two items.
        .flat_map(|block| block.split("\n\n"))
        .collect();
    assert!(!blocks.is_empty());
    let untested = blocks.into_iter().filter(|block| !tested.contains(&compact(block)));
    assert_none(
        "the tests of examples/accounts do not have this",
        untested.map(str::to_owned),
    );
}

/// The rows of the first table that begins so.
fn table<'a>(text: &'a str, header: &str) -> Vec<&'a str> {
    let rows = text.lines().skip_while(|line| !line.starts_with(header));
    let rows: Vec<_> = rows.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 2, "there is no table {header}");
    rows
}

/// Users look for what they see. A text that was reworded in the code must be reworded there, too.
#[test]
fn every_text_that_troubleshooting_explains_is_in_the_sources() {
    let sources: Vec<_> = ["lock-runtime/src", "lock-macros/src", "lock-kubernetes/src"]
        .into_iter()
        .flat_map(|folder| files(folder, ".rs"))
        .chain(files("lock-runtime/src", ".sql"))
        .map(|file| strings(&file.text))
        .collect();
    let page = read("lock-runtime/src/guide/troubleshooting.md");
    let first_cells = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let texts: Vec<_> = first_cells.flat_map(|cell| cell.split('…')).map(str::trim).collect();
    assert!(texts.len() > 30, "this test does not find the texts: {texts:?}");
    let unknown = texts
        .into_iter()
        .filter(|text| !sources.iter().any(|source| source.contains(text)));
    assert_none("no source has this text", unknown.map(str::to_owned));
}

/// Texts may go over several lines, each of which ends with a backslash.
fn strings(source: &str) -> String {
    let mut lines = source.split("\\\n");
    let first = lines.next().unwrap_or_default().to_owned();
    lines.fold(first, |text, line| text + line.trim_start())
}

/// The code block around the script is compiled by the documentation tests; here it runs.
#[test]
fn the_redis_script_takes_new_fences_and_refuses_old_ones() {
    let page = read("lock-runtime/src/guide/lost_leases.md");
    let (_, script) = page.split_once("const SET_ADDRESS: &str = r#\"").unwrap();
    let (script, _) = script.split_once("\"#;").unwrap();

    let server = RedisServer::start();
    let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let script = redis::Script::new(script);
    let mut write = |fence: u64, address: &str| -> bool {
        script
            .key("data:order:42")
            .arg(fence)
            .arg(address)
            .invoke(&mut connection)
            .unwrap()
    };
    // Of the size that fencing tokens have: microseconds since 1970.
    let first = 1_700_000_000_000_001;
    assert!(write(first, "old"));
    assert!(write(first, "old, second write of one hold"));
    assert!(write(first + 1, "new"));
    assert!(!write(first, "too late"));
    let stored: (String, u64) = connection.hmget("data:order:42", &["address", "fence"]).unwrap();
    assert_eq!(stored, ("new".to_owned(), first + 1));
}
