//! Compiles RocksDB in a few large units: a fifth of the processor time that its own crate takes, file by file.
//!
//! `ROCKSDB_LIB_DIR`, which `.cargo/config.toml` sets, names the folder that `librocksdb-sys` links the library from;
//! this script puts it there. Without the variable that crate compiles its files itself: docs/decisions/builds.md.

// The rule is about the database's files; a build script has its own.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, error, fs, process};

/// Sources in one unit. With more, a machine of many cores waits for the last unit; with fewer, headers are read more
/// often.
const FILES_PER_UNIT: usize = 36;

/// Sources that only unused functions of the C API refer to, and the linker drops those. A feature that needs one of
/// them fails to link until its line is taken out here.
const UNUSED: [&str; 20] = [
    "test_util/transaction_test_util",
    "tools/",
    "utilities/agg_merge/",
    "utilities/backup/",
    "utilities/blob_db/",
    "utilities/cache_dump_load",
    "utilities/cassandra/",
    "utilities/env_mirror",
    "utilities/fault_injection_",
    "utilities/option_change_migration/",
    "utilities/persistent_cache/",
    "utilities/secondary_index/",
    "utilities/simulator_cache/",
    "utilities/sorted_run_builder/",
    "utilities/transactions/lock/",
    "utilities/transactions/optimistic_",
    "utilities/transactions/pessimistic_",
    "utilities/transactions/transaction_",
    "utilities/transactions/write_prepared_",
    "utilities/transactions/write_unprepared_",
];

fn main() -> Result<(), Box<dyn error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if env::var_os("CARGO_FEATURE_ROCKS").is_none() {
        return Ok(());
    }
    let Some(folder) = env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from) else {
        println!(
            "cargo:warning=RocksDB is compiled file by file, which takes half an hour of processor time; with \
             ROCKSDB_LIB_DIR set to an empty folder of yours it takes three minutes"
        );
        return Ok(());
    };
    let library = folder.join("librocksdb.a");
    println!("cargo:rerun-if-changed={}", library.display());
    let sources = sources()?;
    let made_from = made_from(&sources)?;
    let label = folder.join("made-from");
    // Both profiles share the folder, and a release's library serves the other one too.
    let level = if env::var("PROFILE")? == "release" { 3 } else { 1 };
    let level_label = folder.join("opt-level");
    let found_level = fs::read_to_string(&level_label)
        .ok()
        .and_then(|text| text.parse().ok());
    let is_current = fs::read_to_string(&label).is_ok_and(|found| found == made_from);
    if library.exists() && is_current && found_level.unwrap_or(1) >= level {
        return Ok(());
    }
    // A library that somebody else put there, such as the system's own, is theirs.
    if library.exists() && !label.exists() || folder.join("librocksdb.so").exists() {
        return Ok(());
    }
    let compiled = compile(&sources, level)?;
    fs::create_dir_all(&folder)?;
    // Another build may link from this folder: it sees the old library or the new one, never half of one.
    let new = folder.join(format!("new-{}", process::id()));
    fs::copy(compiled, &new)?;
    fs::rename(&new, &library)?;
    fs::write(&label, made_from)?;
    fs::write(&level_label, level.to_string())?;
    Ok(())
}

/// The folder of `librocksdb-sys`. Its build script would tell it as well, minutes later: it generates bindings first.
fn sources() -> Result<PathBuf, Box<dyn error::Error>> {
    let lock = fs::read_to_string("../../Cargo.lock").unwrap_or_default();
    let version = lock
        .split_once("name = \"librocksdb-sys\"\nversion = \"")
        .and_then(|(_, rest)| rest.split('"').next());
    if let (Some(version), Some(registry)) = (version, registry()) {
        for index in fs::read_dir(registry)?.flatten() {
            let folder = index.path().join(format!("librocksdb-sys-{version}"));
            if folder.join("rocksdb_lib_sources.txt").exists() {
                return Ok(folder);
            }
        }
    }
    told_by_cargo()
}

/// Where cargo unpacks what it has downloaded.
fn registry() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")))?;
    Some(home.join("registry/src")).filter(|folder| folder.exists())
}

/// Of a vendored one, say. Cargo answers only when it has all packages of the workspace, also those that this build
/// does not need.
fn told_by_cargo() -> Result<PathBuf, Box<dyn error::Error>> {
    let cargo = Command::new(env::var("CARGO")?)
        .args(["metadata", "--format-version", "1", "--offline"])
        .output()?;
    let metadata = String::from_utf8(cargo.stdout)?;
    let mut manifests = metadata
        .split("\"manifest_path\":\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    let manifest = manifests.find(|path| path.contains("/librocksdb-sys"));
    let folder = manifest.and_then(|path| Path::new(path).parent());
    let told = || {
        let said = String::from_utf8_lossy(&cargo.stderr);
        format!("the sources of librocksdb-sys are not found: {said}")
    };
    Ok(folder.ok_or_else(told)?.to_owned())
}

/// What a library depends on: another one of these is another library.
fn made_from(sources: &Path) -> Result<String, env::VarError> {
    let version = sources.file_name().unwrap_or_default().to_string_lossy();
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let (target, without) = (env::var("TARGET")?, UNUSED.join(" "));
    Ok(format!("{version} {target} {features} without {without}\n"))
}

fn compile(sources: &Path, level: u32) -> Result<PathBuf, Box<dyn error::Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let lz4 = PathBuf::from(env::var("DEP_LZ4_INCLUDE")?);
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    let mut files: Vec<PathBuf> = list
        .split_whitespace()
        .filter(|file| *file != "util/build_version.cc")
        .filter(|file| !UNUSED.iter().any(|unused| file.starts_with(unused)))
        .map(|file| sources.join("rocksdb").join(file))
        .collect();
    files.push(sources.join("build_version.cc"));

    let mut build = cc::Build::new();
    build
        .cpp(true)
        .std("c++20")
        .opt_level(level)
        .debug(false)
        .warnings(false)
        .cargo_metadata(false);
    build.flag("-w").flag("-include").flag("cstdint");
    for folder in [
        "rocksdb/include",
        "rocksdb",
        "rocksdb/third-party/gtest-1.8.1/fused-src",
        ".",
    ] {
        build.include(sources.join(folder));
    }
    build.include(lz4).define("LZ4", "1").define("NDEBUG", "1");
    build
        .define("HAVE_ALIGNED_NEW", None)
        .define("HAVE_UINT128_EXTENSION", None);
    platform(&mut build);
    for (number, files) in files.chunks(FILES_PER_UNIT).enumerate() {
        let unit = out.join(format!("unit{number}.cc"));
        let includes: String = files
            .iter()
            .map(|file| format!("#include \"{}\"\n", file.display()))
            .collect();
        fs::write(&unit, includes)?;
        build.file(unit);
    }
    // A linker that reads its libraries once has passed by lz4-sys when it comes here.
    for object in fs::read_dir(env::var("DEP_LZ4_ROOT")?)? {
        let object = object?.path();
        if object.to_string_lossy().ends_with("-lz4.o") || object.to_string_lossy().ends_with("-lz4hc.o") {
            build.object(object);
        }
    }
    build.try_compile("rocksdb")?;
    Ok(out.join("librocksdb.a"))
}

/// The definitions that RocksDB's own build finds out by trying.
fn platform(build: &mut cc::Build) {
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let has = |feature: &str| features.split(',').any(|found| found == feature);
    for (feature, flag) in [
        ("sse4.1", "-msse4.1"),
        ("sse4.2", "-msse4.2"),
        ("pclmulqdq", "-mpclmul"),
        ("avx2", "-mavx2"),
        ("bmi1", "-mbmi"),
        ("lzcnt", "-mlzcnt"),
    ] {
        if has(feature) {
            build.flag_if_supported(flag);
        }
    }
    if env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "aarch64") && has("crc") && has("aes") {
        build.flag_if_supported("-march=armv8-a+crc+aes+crypto");
    }
    build
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .define("ROCKSDB_LIB_IO_POSIX", None);
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "macos") {
        build.define("OS_MACOSX", None);
    } else {
        build
            .define("OS_LINUX", None)
            .define("ROCKSDB_SCHED_GETCPU_PRESENT", None);
        build
            .define("ROCKSDB_AUXV_GETAUXVAL_PRESENT", None)
            .define("ROCKSDB_FALLOCATE_PRESENT", None);
        build.define("ROCKSDB_RANGESYNC_PRESENT", None);
    }
}
