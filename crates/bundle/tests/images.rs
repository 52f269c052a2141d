//! Packing the images of containers, and the grants that they need.

use std::io::Read;

use palyra_bundle::image::Image;
use palyra_bundle::{Manifest, Trust, code, digest, unpack};
use serde_json::json;
use tar::EntryType;

use crate::kit::{Author, Key, entry, file, granted, tar};
use crate::trials::golden;

const WEB: &str = "version = 1\n[[service]]\nname = 'web'\nimage = 'web'\n";

fn layer() -> Vec<u8> {
    tar(&[file("serve", "hello")])
}

fn config(architecture: &str) -> Vec<u8> {
    let config = json!({
        "os": "linux",
        "architecture": architecture,
        "config": {"Entrypoint": ["/init"], "Cmd": ["serve"], "Env": null, "Volumes": {"/data": {}}},
        "rootfs": {"diff_ids": [format!("sha256:{}", digest(&layer()))]},
    });
    config.to_string().into_bytes()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    flate2::read::GzEncoder::new(bytes, flate2::Compression::fast())
        .read_to_end(&mut compressed)
        .unwrap();
    compressed
}

/// The files of an OCI layout with one image for each architecture, and with this layer.
fn layout(architectures: &[&str], stored_layer: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut blob = |bytes: &[u8]| {
        files.push((format!("blobs/sha256/{}", digest(bytes)), bytes.to_vec()));
        json!({"digest": format!("sha256:{}", digest(bytes)), "size": bytes.len()})
    };
    let mut manifests = Vec::new();
    for architecture in architectures {
        let manifest = json!({"config": blob(&config(architecture)), "layers": [blob(stored_layer)]});
        manifests.push(blob(manifest.to_string().as_bytes()));
    }
    let nested = blob(json!({"manifests": manifests}).to_string().as_bytes());
    files.push((
        "index.json".to_owned(),
        json!({"manifests": [nested]}).to_string().into_bytes(),
    ));
    files
}

fn as_directory(files: &[(String, Vec<u8>)]) -> Author {
    let files = Vec::from_iter(files.iter().map(|(path, bytes)| (format!("web/{path}"), bytes)));
    Author::with(&Vec::from_iter(
        files
            .iter()
            .map(|(path, bytes)| (path.as_str(), bytes.as_slice())),
    ))
}

fn as_tar(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let entries = files
        .iter()
        .map(|(path, bytes)| entry(&format!("./{path}"), EntryType::Regular, 0o644, bytes));
    tar(&Vec::from_iter(entries))
}

fn docker_archive(stored_layer: Vec<u8>) -> Vec<u8> {
    let manifest = json!([{"Config": "c.json", "Layers": ["1/layer.tar"]}]);
    as_tar(&[
        ("c.json".to_owned(), config("amd64")),
        ("1/layer.tar".to_owned(), stored_layer),
        ("manifest.json".to_owned(), manifest.to_string().into_bytes()),
    ])
}

fn saved() -> Author {
    Author::with(&[("web", &docker_archive(layer())), ("site.conf", b"listen 80;")])
}

#[test]
fn each_form_of_a_saved_image_gives_the_same_bundle() {
    let oci = layout(&["amd64"], &gzip(&layer()));
    let forms = [
        as_directory(&oci),
        Author::with(&[("web", &as_tar(&oci))]),
        Author::with(&[("web", &docker_archive(layer()))]),
        Author::with(&[("web", &gzip(&docker_archive(layer())))]),
    ];
    let bundles = forms.each_ref().map(|author| author.pack(WEB));
    assert!(bundles.iter().all(|bundle| bundle.head() == bundles[0].head()));

    let verified = granted(bundles[0].head(), "containers = true").unwrap();
    assert_eq!(verified.platforms(), ["linux-x86_64"]);
    let dir = tempfile::tempdir().unwrap();
    unpack(
        &verified,
        "linux-x86_64",
        bundles[0].archive("linux-x86_64").unwrap(),
        dir.path(),
    )
    .unwrap();
    let image = Image::read(dir.path(), "web").unwrap();
    assert_eq!(image.size, layer().len() as u64);
    assert_eq!(verified.services[0].command(&image.defaults), ["/init", "serve"]);
}

#[test]
fn each_platform_gets_the_image_of_its_architecture() {
    let both = as_directory(&layout(&["amd64", "arm64"], &layer()));
    assert!(
        both.read(WEB)
            .unwrap_err()
            .message
            .contains("linux-aarch64 and linux-x86_64")
    );
    let bundle = both.pack(&format!(
        "{WEB}[platforms]\n'linux/amd64' = '.'\n'linux/arm64' = '.'"
    ));
    let archives = &bundle.head().manifest().archives;
    for (archive, architecture) in archives.iter().zip(["arm64", "amd64"]) {
        assert!(
            archive
                .files
                .iter()
                .any(|file| file.digest == digest(&config(architecture)))
        );
    }
    for platform in ["linux-aarch64", "any"] {
        let error = saved()
            .read(&format!("{WEB}[platforms]\n{platform} = '.'"))
            .unwrap_err();
        assert!(error.message.contains("it is for linux-x86_64"), "{error}");
    }
}

#[test]
fn unusable_image_is_refused_with_its_cause() {
    let whole = docker_archive(layer());
    for (bytes, cause) in [
        (docker_archive(tar(&[file("serve", "other")])), "is damaged"),
        (docker_archive(b"\x28\xb5\x2f\xfd....".to_vec()), "zstd"),
        (whole[..1_700].to_vec(), "not a complete tar file"),
        (layer(), "no complete image"),
    ] {
        let error = Author::with(&[("web", &bytes)]).read(WEB).unwrap_err();
        assert!(
            error.message.contains(cause) && error.next.contains("podman save"),
            "{error}"
        );
    }
    let named = saved().read(&WEB.replace("image = 'web'", "image = 'nginx:1.27'"));
    assert!(named.unwrap_err().next.contains("docker save"));
}

#[test]
fn key_that_could_not_take_effect_is_refused() {
    for (keys, cause) in [
        ("program = 'sh'", "both `image` and `program`"),
        ("groups = ['dialout']", "use `devices`"),
        ("state = '/data:/etc'", "absolute path"),
        ("state = '/data/../..'", "absolute path"),
        (
            "mounts = { '/a' = '/etc/shadow' }",
            "not among the bundle's files",
        ),
        ("mounts = { '/a' = '{password}' }", "none of its secrets"),
        ("devices = ['/dev/../etc/shadow']", "below /dev"),
        ("env.A = '{{ settings.a }}'", "does not declare"),
        ("memory = '1M'", "at least 32M"),
        ("cpus = 'half'", "number of cores"),
        ("user = '1000:1000680000'", "ids up to 65535"),
        ("env.'A*' = '1'", "not the name of a variable"),
    ] {
        let error = saved().read(&format!("{WEB}{keys}")).unwrap_err();
        assert!(error.message.contains(cause), "{keys}: {error}");
    }
    let program = saved().read("version = 1\n[[service]]\nname = 'a'\nprogram = 'sh'\nstate = '/data'");
    assert!(
        program
            .unwrap_err()
            .message
            .contains("only for a service with an `image`")
    );
}

#[test]
fn only_a_container_may_have_a_variable_with_a_dot() {
    let variable = "env.'MQTT.SERVER' = 'broker'";
    saved().read(&format!("{WEB}{variable}")).unwrap();
    let program = saved().read(&format!(
        "version = 1\n[[service]]\nname = 'a'\nprogram = 'sh'\n{variable}"
    ));
    assert!(
        program
            .unwrap_err()
            .message
            .contains("not the name of a variable")
    );
}

#[test]
fn data_that_a_restart_would_lose_get_a_warning() {
    let warns = |keys: &str| saved().read(&format!("{WEB}{keys}")).unwrap().notes()[0].contains("keeps data");
    assert!(warns("") && !warns("state = '/data'"));
}

#[test]
fn containers_and_devices_need_their_own_grants() {
    let keys = "devices = ['/dev/ttyUSB0']\nstate = '/data'\nmemory = '64m'\ncpus = 0.5\nuser = '101'\n\
                entrypoint = ['/start']\nmounts = { '/etc/site.conf' = 'site.conf' }";
    let author = saved();
    let bundle = author.pack(&format!("{WEB}{keys}"));
    for (grants, refusal) in [
        ("services = true\nroot = true", Some(code::SERVICES)),
        ("containers = true", Some(code::SERVICES)),
        (
            "containers = true\ndevices = ['/dev/ttyS*']",
            Some(code::SERVICES),
        ),
        ("devices = ['/dev/ttyUSB*']", Some(code::TRUST)),
        ("containers = true\ndevices = ['/dev/ttyUSB*']", None),
    ] {
        assert_eq!(
            granted(bundle.head(), grants).err().map(|error| error.code),
            refusal,
            "{grants}"
        );
    }
    let mut manifest = bundle.head().manifest().clone();
    let suggested = Trust::entry_for(&Key::new(1).line().parse().unwrap(), &manifest);
    assert!(Trust::parse(&suggested).unwrap().verify(bundle.head()).is_ok());

    // The archive's bytes depend on the compressor.
    manifest.archives[0].digest = digest(b"");
    manifest.archives[0].size = 0;
    golden("containers.json", &manifest.encode());
    assert_eq!(
        Manifest::parse(&manifest.encode()).unwrap().oldest_agent(),
        Some("0.5.0")
    );
}
