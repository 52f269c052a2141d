//! Embeds the pages of `docs/errors` for `palyra explain`, because an installed program has no checkout.

use std::fmt::Write as _;
use std::path::Path;
use std::{env, error, fs};

fn main() -> Result<(), Box<dyn error::Error>> {
    let pages = "../../docs/errors";
    println!("cargo:rerun-if-changed={pages}");
    let mut paths = Vec::new();
    for entry in fs::read_dir(pages)? {
        paths.push(entry?.path());
    }
    paths.sort();
    let mut table = String::from("&[\n");
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(code) = name.strip_suffix(".md").filter(|code| *code != "README") {
            writeln!(table, "({code:?}, {:?}),", fs::read_to_string(&path)?)?;
        }
    }
    fs::write(
        Path::new(&env::var("OUT_DIR")?).join("error_pages.rs"),
        table + "]",
    )?;
    Ok(())
}
