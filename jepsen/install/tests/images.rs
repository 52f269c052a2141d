//! Cuts the power while Podman unpacks an image onto ext4, whose disk is a file on the faulty file system. The next
//! start must find every file of the image, or unpack it again.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use palyra_jepsen_faultfs::{Fault, Keep, PowerLoss};

use crate::mounted::Mounted;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../crates/runner/src/containers/container.sh"
);
/// The number of cuts, which are spread evenly over the requests of one unpacking.
const CUTS: u64 = 12;

/// Runs a shell command in `dir`. Returns its output if it succeeds, and its errors otherwise.
fn shell(dir: &Path, command: &str) -> Result<String, String> {
    let done = Command::new("sh")
        .args(["-ec", command])
        .current_dir(dir)
        .output()
        .unwrap();
    match done.status.success() {
        true => Ok(String::from_utf8_lossy(&done.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&done.stderr).into_owned()),
    }
}

#[test]
fn image_is_whole_after_a_power_cut_while_it_is_unpacked() {
    let Some(mounted) = Mounted::new() else { return };
    let dir = &mounted.plain;
    if shell(
        dir,
        "command -v podman; command -v crun; command -v mkfs.ext4; losetup -f",
    )
    .is_err()
    {
        // The test harness would capture `println!`.
        let _ = writeln!(
            std::io::stdout(),
            "skipped: power cuts of an image: they need Podman, crun and loop devices"
        );
        return;
    }
    let podman = "podman --root $PWD/store --runroot $PWD/run --tmpdir $PWD/tmp --storage-driver vfs \
                  --cgroup-manager cgroupfs --events-backend none";
    let image = format!(
        "mkdir files disk; for n in $(seq 40); do head -c 50000 /dev/urandom >files/$n; done
         tar -C files -cf files.tar .; {podman} import -q files.tar web; {podman} push -q web oci:layout:web"
    );
    shell(dir, &image).unwrap();
    let file = mounted.path().join("disk");
    let mount = format!("mount -o loop {} disk", file.display());
    let load = format!("unshare --mount sh {SCRIPT} load $PWD/disk/images/web $PWD/layout web 1879048192");
    let disk = &mounted.handle;
    let unpack = |requests: u64| {
        File::create(&file).unwrap().set_len(32 << 20).unwrap();
        shell(
            dir,
            &format!(
                "mkfs.ext4 -q -F {0}; sync {0} {1}; {mount}",
                file.display(),
                mounted.path().display()
            ),
        )
        .unwrap();
        let halt = disk.inject(Fault::halt_after(requests));
        let has_succeeded = shell(dir, &load).is_ok();
        let made = disk.hits(halt);
        shell(dir, "umount disk").unwrap();
        disk.clear(halt);
        (has_succeeded, made)
    };

    let (has_succeeded, requests) = unpack(u64::MAX);
    assert!(has_succeeded);
    let mut unpacked_again = 0;
    for cut in 0..=CUTS {
        unpack(requests * cut / CUTS);
        disk.power_loss(&PowerLoss {
            keep: [Keep::Nothing, Keep::Prefix][cut as usize % 2],
            strict_dir: true,
            seed: cut,
        });
        shell(dir, &mount).unwrap();
        let output = shell(dir, &load).unwrap_or_else(|why| panic!("cut {cut}: {why}"));
        unpacked_again += u64::from(!output.is_empty());
        shell(dir, "diff -r files disk/images/web/root >&2").unwrap_or_else(|why| panic!("cut {cut}: {why}"));
        assert_eq!(
            fs::read_dir(dir.join("disk/images/web")).unwrap().count(),
            2,
            "cut {cut} has left files"
        );
        shell(dir, "umount disk").unwrap();
    }
    println!(
        "{requests} requests; {unpacked_again} of {} cuts needed a second unpacking",
        CUTS + 1
    );
    assert!(unpacked_again > 0, "too little was tested");
}
