//! Compiles RocksDB as a unity build: a few large units, in a fifth of the time that `librocksdb-sys` needs.
//!
//! The library goes into the directory `ROCKSDB_LIB_DIR`, which `.cargo/config.toml` sets and `librocksdb-sys` links
//! from. Without that variable, `librocksdb-sys` compiles file by file. See docs/design/decisions/builds.md.

// The ban on `std::fs` protects the database's files, and does not apply to a build script.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;
use std::{env, error, fs, process};

/// Source files per unit. Larger units parse the headers less often, but need more memory and use fewer cores.
const FILES_PER_UNIT: usize = 36;
/// Source files per unit without optimisation, where parsing headers is a larger part of the time.
const FILES_PER_PLAIN_UNIT: usize = 77;

/// RocksDB sources that are not compiled, because only unused C API functions need them. If linking fails for a new
/// feature, remove the source that it needs from this list.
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
    println!("cargo:rerun-if-env-changed=ROCKSDB_OPT_LEVEL");
    if env::var_os("CARGO_FEATURE_ROCKS").is_none() {
        return Ok(());
    }
    let Some(directory) = env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from) else {
        println!(
            "cargo:warning=RocksDB is compiled file by file, which takes half an hour of processor time; with \
             ROCKSDB_LIB_DIR set to an empty directory it takes two to six minutes"
        );
        return Ok(());
    };
    let library = directory.join("librocksdb.a");
    println!("cargo:rerun-if-changed={}", library.display());
    let sources = sources()?;
    let made_from = made_from(&sources)?;
    let label = directory.join("made-from");
    // All build profiles share this directory, so reuse a library with the same or a higher optimisation level.
    let level = opt_level()?;
    let level_label = directory.join("opt-level");
    let found_level = fs::read_to_string(&level_label)
        .ok()
        .and_then(|text| text.parse().ok());
    let is_current = fs::read_to_string(&label).is_ok_and(|found| found == made_from);
    if library.exists() && is_current && found_level.unwrap_or(1) >= level {
        return Ok(());
    }
    // Never replace a library that this script did not build, such as the system's.
    if library.exists() && !label.exists() || directory.join("librocksdb.so").exists() {
        return Ok(());
    }
    let compiled = compile(&sources, level)?;
    fs::create_dir_all(&directory)?;
    // Replace the library atomically, because another build may be linking it.
    let new = directory.join(format!("new-{}", process::id()));
    fs::copy(compiled, &new)?;
    // Backdate the file. Otherwise cargo would see a changed input and rebuild every dependent crate.
    fs::File::options()
        .write(true)
        .open(&new)?
        .set_modified(SystemTime::UNIX_EPOCH)?;
    fs::rename(&new, &library)?;
    fs::write(&label, made_from)?;
    fs::write(&level_label, level.to_string())?;
    Ok(())
}

/// The optimisation level for RocksDB: 3 in a release, otherwise this crate's level but at most 1.
fn opt_level() -> Result<u32, Box<dyn error::Error>> {
    Ok(match env::var("ROCKSDB_OPT_LEVEL") {
        Ok(level) => level.parse()?,
        Err(_) if env::var("PROFILE")? == "release" => 3,
        Err(_) => u32::from(env::var("OPT_LEVEL")? != "0"),
    })
}

/// The source directory of `librocksdb-sys`. Its build script exports the path only after generating bindings.
fn sources() -> Result<PathBuf, Box<dyn error::Error>> {
    let lock = fs::read_to_string("../../Cargo.lock").unwrap_or_default();
    let version = lock
        .split_once("name = \"librocksdb-sys\"\nversion = \"")
        .and_then(|(_, rest)| rest.split('"').next());
    if let (Some(version), Some(registry)) = (version, registry()) {
        for index in fs::read_dir(registry)?.flatten() {
            let directory = index.path().join(format!("librocksdb-sys-{version}"));
            if directory.join("rocksdb_lib_sources.txt").exists() {
                return Ok(directory);
            }
        }
    }
    sources_from_metadata()
}

/// The directory in which cargo unpacks downloaded crates.
fn registry() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(env::var_os("HOME")?).join(".cargo")))?;
    Some(home.join("registry/src")).filter(|directory| directory.exists())
}

/// Asks cargo for the source directory, for example when it is vendored. This works only if every package of the
/// workspace has been downloaded.
fn sources_from_metadata() -> Result<PathBuf, Box<dyn error::Error>> {
    let cargo = Command::new(env::var("CARGO")?)
        .args(["metadata", "--format-version", "1", "--offline"])
        .output()?;
    let metadata = String::from_utf8(cargo.stdout)?;
    let mut manifests = metadata
        .split("\"manifest_path\":\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    let manifest = manifests.find(|path| path.contains("/librocksdb-sys"));
    let directory = manifest.and_then(|path| Path::new(path).parent());
    let not_found = || {
        let stderr = String::from_utf8_lossy(&cargo.stderr);
        format!("the sources of librocksdb-sys are not found: {stderr}")
    };
    Ok(directory.ok_or_else(not_found)?.to_owned())
}

/// The cache key of the library: its version, target, CPU features and omitted sources.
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
    // The compiler allocates much memory for these units, so huge pages save it time. Only glibc reads this.
    if env::var_os("GLIBC_TUNABLES").is_none() {
        build.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
    }
    for directory in [
        "rocksdb/include",
        "rocksdb",
        "rocksdb/third-party/gtest-1.8.1/fused-src",
        ".",
    ] {
        build.include(sources.join(directory));
    }
    build.include(lz4).define("LZ4", "1").define("NDEBUG", "1");
    build
        .define("HAVE_ALIGNED_NEW", None)
        .define("HAVE_UINT128_EXTENSION", None);
    platform(&mut build);
    let per_unit = if level == 0 {
        FILES_PER_PLAIN_UNIT
    } else {
        FILES_PER_UNIT
    };
    for (number, files) in files.chunks(per_unit).enumerate() {
        let unit = out.join(format!("unit{number}.cc"));
        let includes: String = files
            .iter()
            .map(|file| format!("#include \"{}\"\n", file.display()))
            .collect();
        fs::write(&unit, includes)?;
        build.file(unit);
    }
    // Include LZ4's objects, because a single-pass linker reads lz4-sys before this library.
    for object in fs::read_dir(env::var("DEP_LZ4_ROOT")?)? {
        let object = object?.path();
        if object.to_string_lossy().ends_with("-lz4.o") || object.to_string_lossy().ends_with("-lz4hc.o") {
            build.object(object);
        }
    }
    // Prefer clang for unoptimised builds, because it takes 40% of gcc's time. Fall back to the default compiler.
    let try_clang = level == 0
        && env::var_os("CXX").is_none()
        && Command::new("clang++").arg("--version").output().is_ok();
    if !try_clang || build.clone().compiler("clang++").try_compile("rocksdb").is_err() {
        build.try_compile("rocksdb")?;
    }
    Ok(out.join("librocksdb.a"))
}

/// Sets the flags and macros that RocksDB's own build detects by probing.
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
