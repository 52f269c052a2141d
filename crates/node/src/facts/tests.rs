//! Tests the reading of facts from sample files, and when they are sent.

use std::cell::{Cell, RefCell};

use palyra_types::{Digest, facts, limits};

use super::*;

const INET6: &str = "\
00000000000000000000000000000001 01 80 10 80       lo
fe800000000000000000000000000001 02 40 20 80     eth0
20010db8000000000000000000000007 02 40 00 00     eth0
20010db800000000aaaabbbbccccdddd 02 40 00 01     eth0
20010db8000100000000000000000007 02 40 00 20     eth0
fd000000000000000000000000000001 05 40 00 80  docker0
";

fn read_files(files: &[(&str, &[u8])], ipv4: &[(&str, &str)]) -> Facts {
    let root = tempfile::tempdir().unwrap();
    for (path, bytes) in files {
        let path = root.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    let assigned = |(name, address): &(&str, &str)| ((*name).to_owned(), address.parse().unwrap());
    machine::read_from(root.path(), ipv4.iter().map(assigned).collect())
}

fn lines(facts: &Facts) -> Vec<String> {
    facts
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

#[test]
fn facts_of_a_virtual_server_omit_volatile_addresses() {
    let release = "\u{feff}# ID=no\r\nVERSION_ID='12'\r\nID=debian\r\nPRETTY_NAME=\"Debian \\\"12\\\"\"\r\n";
    let files: [(&str, &[u8]); 9] = [
        ("etc/os-release", release.as_bytes()),
        ("proc/sys/kernel/osrelease", b"6.1.0-18-amd64\n"),
        ("proc/sys/kernel/hostname", b"till-7\n"),
        (
            "proc/cpuinfo",
            b"cpu MHz\t: 799.9\nmodel name\t: Xeon   E5\nflags\t: fpu hypervisor\n",
        ),
        ("proc/meminfo", b"MemTotal:        8048576 kB\nMemFree: 12 kB\n"),
        ("proc/net/if_inet6", INET6.as_bytes()),
        ("sys/devices/system/cpu/present", b"0-3,8\n"),
        ("sys/class/dmi/id/sys_vendor", b"QEMU\n"),
        ("sys/class/dmi/id/product_name", b"Standard PC\n"),
    ];
    let ipv4 = [
        ("lo", "127.0.0.1"),
        ("wg0", "10.9.0.2"),
        ("eth0", "10.1.2.3"),
        ("eth1", "169.254.7.7"),
        ("docker0", "172.17.0.1"),
        ("veth12ab", "10.88.0.1"),
    ];
    let facts = read_files(&files, &ipv4);
    let expected = [
        "address=10.1.2.3 10.9.0.2 2001:db8::7",
        "cpu_model=Xeon E5",
        "cpus=5",
        "hostname=till-7",
        "kernel=6.1.0-18-amd64",
        "memory=8GiB",
        "os=debian",
        "os_name=Debian \"12\"",
        "os_release=12",
        "product=Standard PC",
        "vendor=QEMU",
        "virtualization=kvm",
    ];
    assert_eq!(lines(&facts), expected);
    assert!(facts.keys().all(|name| facts::NAMES.contains(&name.as_str())));
}

#[test]
fn facts_of_a_small_board_come_from_other_files_or_are_left_out() {
    let files: [(&str, &[u8]); 3] = [
        ("usr/lib/os-release", b"ID=alpine\n"),
        ("proc/meminfo", b"MemTotal: 437200 kB\n"),
        ("sys/firmware/devicetree/base/model", b"Raspberry Pi Zero 2 W\0"),
    ];
    let expected = ["memory=512MiB", "os=alpine", "product=Raspberry Pi Zero 2 W"];
    assert_eq!(lines(&read_files(&files, &[])), expected);
}

#[test]
fn facts_from_any_files_fit_the_limits_of_the_cluster() {
    let pieces: Vec<&str> =
        "ID=|PRETTY_NAME=|VERSION_ID=|model name:|MemTotal:|kB|\"|'|\\|\n|\0| |ž|-|,|9|99999999999"
            .split('|')
            .collect();
    let paths = "etc/os-release proc/cpuinfo proc/meminfo proc/sys/kernel/hostname proc/sys/kernel/osrelease \
        run/systemd/container sys/devices/system/cpu/present sys/class/dmi/id/sys_vendor sys/class/dmi/id/product_name";
    let address = |at: u32| format!("2001aaaabbbbccccddddeeee{:08x} 02 40 00 80 eth0\n", !at);
    let inet6: String = (0..99).map(address).collect();
    for seed in 0..100_u8 {
        let random = (0..=seed % 8).flat_map(|part| Digest::of(&[seed, part]).to_bytes());
        let text: String = random
            .map(|byte| pieces[usize::from(byte) % pieces.len()])
            .collect();
        let mut files: Vec<(&str, &[u8])> = paths.split(' ').map(|path| (path, text.as_bytes())).collect();
        files.push(("proc/net/if_inet6", inet6.as_bytes()));
        let mut found = read_files(&files, &[]);
        assert!(facts::size(&found) <= limits::FACTS_BYTES, "seed {seed}");
        let addresses = found.remove(facts::ADDRESS).unwrap();
        assert_eq!(addresses.split(' ').count(), addresses::MAX);
        for value in found.values() {
            let is_clean = value.trim() == value && !value.chars().any(char::is_control);
            assert!(
                is_clean && value.len() <= machine::VALUE_MAX,
                "seed {seed}: {value:?}"
            );
        }
    }
}

/// Runs the reporter over one reading of the host name for each letter of `readings`, and returns the letters that it
/// sends. The cluster has `stored`, and refuses the first `refusals` reports.
async fn sent(stored: char, readings: &str, refusals: usize) -> String {
    let named = |letter: char| Facts::from([("hostname".to_owned(), letter.to_string())]);
    let (at, sent, done) = (
        Cell::new(0),
        RefCell::new(String::new()),
        tokio::sync::Notify::new(),
    );
    let read = || async {
        let Some(letter) = readings.chars().nth(at.replace(at.get() + 1)) else {
            done.notify_one();
            return std::future::pending().await;
        };
        named(letter)
    };
    let send = |facts: Facts| {
        sent.borrow_mut().push_str(&facts["hostname"]);
        std::future::ready(sent.borrow().len() > refusals)
    };
    tokio::select! {
        () = keep_current(digest(&named(stored)).to_bytes().to_vec(), read, send) => {}
        () = done.notified() => {}
    }
    sent.take()
}

#[tokio::test(start_paused = true)]
async fn facts_are_sent_only_when_they_have_changed_and_settled() {
    assert_eq!(sent('a', "aaaa", 0).await, "", "the cluster has them");
    assert_eq!(sent('a', "bbbb", 0).await, "b", "they changed between sessions");
    assert_eq!(
        sent('a', "aabbbcc", 0).await,
        "bc",
        "they change during the session"
    );
    assert_eq!(sent('a', "abacada", 0).await, "", "they flap");
    assert_eq!(sent('a', "bbbbb", 2).await, "bbb", "a refused report is repeated");
}
