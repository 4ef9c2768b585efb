//! Checks that each crate depends only on crates of lower layers, and that `ARCHITECTURE.md` names only
//! files and functions that exist.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Crates of each layer, the lowest layer first. A crate may depend only on crates of lower layers.
const LAYERS: &[&[&str]] = &[
    &[
        "base-files",
        "base-local",
        "base-region",
        "base-task",
        "base-types",
        "base2histogram",
        "bindgen",
        "hermod-version",
        "skipped",
    ],
    &["base-tls"],
    &[
        "base-http",
        "base-kv-api",
        "base-rpc",
        "inbox-api",
        "mqtt-codec",
        "mqtt-transport",
        "stream-api",
        "telemetry",
        "topic-trie",
    ],
    &[
        "backup-file",
        "base-cluster",
        "base-kv-balance",
        "dist-worker",
        "inbox-store",
        "management",
        "metadata-store",
        "mqtt-auth",
        "mqtt-client",
        "mqtt-session",
        "retain-store",
    ],
    &["base-kv", "base-kv-program", "mqtt-bench", "mqtt-bridge"],
    &["hermod-data-path", "node-config", "region-agent"],
    &["hermod-cli"],
    &["hermod"],
    &["hermod-tests"],
    &["data-centres", "fleet-key", "own-node", "stream-to-postgres"],
];

/// Source folders of the two largest crates with their modules, the lowest one last. The files of a module may use only
/// those of lower modules.
const MODULES: [(&str, &[&str]); 2] = [
    ("broker/src", &["cli", "boot", "operators", "services", "metadata", "cluster"]),
    ("broker/data-path/src", &["shard", "balancing", "sessions", "delivery", "tenants", "records", "machine"]),
];

/// Dependencies that only the listed crates may have, except for tests and benchmarks.
const ONLY: &[(&str, &[&str])] = &[("openraft", &["base-kv"]), ("rocksdb", &["base-kv"])];

/// Crates that must not depend on tokio, neither as a runtime nor as a clock.
const WITHOUT_TOKIO: &[&str] =
    &["base-types", "base-kv-api", "base-kv-balance", "base-region", "mqtt-codec", "mqtt-session", "topic-trie"];

#[derive(Debug, Default)]
struct Manifest {
    dependencies: Vec<String>,
    dev_dependencies: Vec<String>,
    has_lints: bool,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Reads the manifests of all crates in the workspace, by name.
fn manifests() -> BTreeMap<String, Manifest> {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = workspace.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let paths = members.split(',').map(|member| member.trim().trim_matches('"')).filter(|member| !member.is_empty());
    paths.map(|path| parse(&fs::read_to_string(root().join(path).join("Cargo.toml")).unwrap())).collect()
}

fn parse(text: &str) -> (String, Manifest) {
    let (mut name, mut manifest, mut section) = (String::new(), Manifest::default(), "");
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(header) = line.strip_prefix('[') {
            section = header.trim_matches(['[', ']']);
            continue;
        }
        let (key, value) = line.split_once('=').map_or((line, ""), |(key, value)| (key.trim(), value.trim()));
        let package = || key.split('.').next().unwrap().to_owned();
        match section {
            "package" if key == "name" => name = value.trim_matches('"').to_owned(),
            "dependencies" => manifest.dependencies.push(package()),
            "dev-dependencies" => manifest.dev_dependencies.push(package()),
            "lints" => manifest.has_lints |= key == "workspace" && value == "true",
            _ => {}
        }
    }
    (name, manifest)
}

fn layer(name: &str) -> Option<usize> {
    LAYERS.iter().position(|crates| crates.contains(&name))
}

#[test]
fn every_crate_has_a_layer_and_the_lints() {
    let manifests = manifests();
    for (name, manifest) in &manifests {
        assert!(layer(name).is_some(), "{name} has no layer in LAYERS");
        assert!(manifest.has_lints, "{name} does not use the lints of the workspace");
    }
    for name in LAYERS.iter().copied().flatten() {
        assert!(manifests.contains_key(*name), "{name} in LAYERS is no crate of the workspace");
    }
}

#[test]
fn arrows_go_down_only() {
    let manifests = manifests();
    for (name, manifest) in &manifests {
        for dependency in manifest.dependencies.iter().chain(&manifest.dev_dependencies) {
            if manifests.contains_key(dependency) {
                assert!(
                    layer(dependency) < layer(name),
                    "{name} depends on {dependency}, which is not on a lower layer"
                );
            }
        }
    }
}

#[test]
fn raft_and_the_disk_are_seen_by_one_crate() {
    for (name, manifest) in manifests() {
        for (dependency, allowed) in ONLY {
            let seen = manifest.dependencies.iter().any(|one| one == dependency);
            assert!(!seen || allowed.contains(&name.as_str()), "{name} depends on {dependency}");
        }
    }
}

#[test]
fn cores_have_no_runtime() {
    let manifests = manifests();
    for name in WITHOUT_TOKIO {
        let dependencies = &manifests[*name].dependencies;
        assert!(!dependencies.iter().any(|dependency| dependency.starts_with("tokio")), "{name} depends on tokio");
    }
}

#[test]
fn openraft_is_pinned_and_commits_with_a_quorum() {
    let lock = fs::read_to_string(root().join("Cargo.lock")).unwrap();
    let versions: Vec<&str> = lock
        .split("[[package]]")
        .filter(|package| package.contains("name = \"openraft\"\n"))
        .filter_map(|package| package.split("version = \"").nth(1)?.split('"').next())
        .collect();
    // openraft can commit without a quorum before version 0.10.0-alpha.25.
    let [version] = versions[..] else { panic!("{versions:?}") };
    assert!(version.starts_with("0.10.") && !version.contains("alpha"), "{version}");
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    assert!(
        workspace.contains(&format!("openraft = {{ version = \"={version}\"")),
        "Cargo.toml must pin the exact version of openraft"
    );
}

/// Returns the Rust files of a folder and its subfolders, without build results and hidden folders.
fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let is_source =
        |path: &PathBuf| !path.ends_with("target") && !path.file_name().unwrap().as_encoded_bytes().starts_with(b".");
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).filter(is_source);
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let mut files: Vec<_> = files.into_iter().filter(|path| path.extension().is_some_and(|it| it == "rs")).collect();
    files.extend(folders.iter().flat_map(|folder| rust_files(folder)));
    files
}

#[test]
fn files_of_the_broker_use_only_lower_modules() {
    MODULES.into_iter().for_each(|(source, modules)| check_modules(&root().join(source), modules));
}

fn check_modules(source: &Path, modules: &[&str]) {
    for (level, module) in modules.iter().enumerate() {
        let folder = source.join(module);
        let mut files = if folder.exists() { rust_files(&folder) } else { Vec::new() };
        files.extend([source.join(format!("{module}.rs"))].into_iter().filter(|file| file.exists()));
        assert!(!files.is_empty(), "the module {module} has no files");
        for file in files.iter().filter(|file| !file.to_str().unwrap().ends_with("_test.rs")) {
            let text = fs::read_to_string(file).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
            let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            for higher in &modules[..level] {
                let uses = |end| code.contains(&format!("crate::{higher}{end}"));
                assert!(!uses("::") && !uses(";"), "{} uses the higher module {higher}", file.display());
            }
        }
    }
}

#[test]
fn operators_and_services_use_the_data_path_only_through_its_controls() {
    let source = root().join("broker/src");
    let node = fs::read_to_string(root().join("broker/data-path/src/delivery/node.rs")).unwrap();
    let fields = node.split_once("// The data path.").unwrap().1.split_once("\n}").unwrap().0;
    let fields = fields.lines().filter_map(|line| line.trim().strip_prefix("pub")?.split([' ', ':']).nth(1));
    let mut hidden: Vec<String> = fields.map(|field| format!("node.{field}.")).collect();
    assert!(hidden.len() > 5, "{hidden:?}");
    hidden.extend(["node.live_read(", "node.live_write("].map(str::to_owned));
    hidden.extend(["commits", "mailbox", "publish", "remote", "routing"].map(|it| format!("delivery::{it}::")));
    for module in ["operators", "services"] {
        for file in rust_files(&source.join(module)).into_iter().chain([source.join(format!("{module}.rs"))]) {
            if file.to_str().unwrap().ends_with("_test.rs") {
                continue;
            }
            let text = fs::read_to_string(&file).unwrap();
            let code: String = text.split("#[cfg(test)]\nmod tests").next().unwrap().split_whitespace().collect();
            for name in &hidden {
                assert!(!code.contains(name), "{} uses {name}; add a method to delivery/controls.rs", file.display());
            }
        }
    }
}

#[test]
fn the_map_names_only_files_and_functions_that_exist() {
    let sources: Vec<_> =
        rust_files(&root()).into_iter().map(|file| (fs::read_to_string(&file).unwrap(), file)).collect();
    let map = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let prose: String = map.split("```").step_by(2).collect();
    // Every second part is code, such as a path or a function. The file of a function follows in brackets.
    let parts: Vec<&str> = prose.split('`').collect();
    let mut checked = 0;
    for (at, code) in parts.iter().enumerate().skip(1).step_by(2) {
        if code.ends_with(".rs") {
            let exists = sources.iter().any(|(_, file)| file.ends_with(code));
            assert!(exists, "ARCHITECTURE.md names {code}, which does not exist");
            checked += 1;
        }
        let Some((owner, function)) = code.split_once("::") else { continue };
        if function.starts_with(char::is_uppercase) {
            continue;
        }
        let place = parts.get(at + 2).filter(|path| parts[at + 1].trim() == "(" && path.ends_with(".rs"));
        let definition = format!("fn {function}");
        let mut texts = sources.iter().filter(|(_, file)| place.is_none_or(|place| file.ends_with(place)));
        let is_there = texts.any(|(text, _)| {
            let mut definitions = text.split(&definition).skip(1);
            text.contains(owner) && definitions.any(|rest| rest.starts_with(['(', '<']))
        });
        assert!(is_there, "ARCHITECTURE.md names {code}, which is not in {}", place.unwrap_or(&"the code"));
        checked += 1;
    }
    assert!(checked > 50, "only {checked} names were found in ARCHITECTURE.md");
}

#[test]
fn every_file_with_tests_is_part_of_a_program() {
    let is_test = |file: &PathBuf| file.ancestors().skip(1).take(2).any(|folder| folder.ends_with("tests"));
    let mut programs = rust_files(&root());
    programs.retain(|file| file.ends_with("main.rs") && is_test(file));
    assert!(programs.len() > 5, "{programs:?}");
    for program in programs {
        let main = fs::read_to_string(&program).unwrap();
        for file in rust_files(program.parent().unwrap()).iter().filter(|file| file.parent() == program.parent()) {
            let name = file.file_stem().unwrap().to_string_lossy();
            assert!(name == "main" || main.contains(&format!("\nmod {name};\n")), "{program:?} lacks `mod {name};`");
        }
    }
}
