//! Connections to the ports that nodes list, on real replicas and agents. The suite `week` has ssh and Prometheus.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use palyra_tests::lab::{Lab, wait_for};

/// Starts a server that responds to each line with the same line, and to an HTTP request with `up 1`.
pub(crate) fn server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let serve = |socket: TcpStream| {
        for line in BufReader::new(&socket).split(b'\n').map_while(Result::ok) {
            let _ = (&socket).write_all(&match &line[..] {
                b"\r" => b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nup 1\n".to_vec(),
                // Closing a socket with unread input resets it.
                b"refuse" => return drop((&socket).write_all(b"no\n")),
                [.., b'\r'] => Vec::new(),
                line => [line, b"\n"].concat(),
            });
        }
    };
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|stream| drop(std::thread::spawn(move || serve(stream))))
    });
    port
}

/// A cluster with a second admin `ann`, and a node for each transport. Each lists `echo`, `brief` and `ssh`.
fn cluster(replicas: u64, transports: &[&str]) -> Lab {
    let mut lab = Lab::new(replicas);
    let port = server();
    let ports = format!(
        "\u{feff}[[port]]\r\nname = 'Echo'\r\naddress = {port}\r\n\
         [[port]]\nname = 'brief'\naddress = 'localhost:{port}'\nmax_duration = '1s'\n"
    );
    std::fs::write(lab.path().join("ports.toml"), ports).unwrap();
    for name in transports {
        lab.pair(
            name,
            &format!("node run --capabilities ports.toml --ssh {port} --transport {name} -l site={name}"),
        );
        lab.until(format!("node get {name}"), |node| node["ports"][2] == "ssh");
    }
    add(&lab, "ann", "admin");
    lab
}

fn add(lab: &Lab, name: &str, role: &str) {
    lab.ok(format!("operator add {name} --role {role} --out {name}.json"));
    lab.ok(format!("context add {name} --credential {name}.json"));
}

/// Starts a command that listens, and returns its address.
pub(crate) fn listen(lab: &mut Lab, name: &str, line: &str) -> String {
    lab.spawn(name, line);
    wait_for("the local port", || lab.output_of(name).contains("Ctrl-C"));
    lab.output_of(name)
        .split([' ', '/', '\n'])
        .find(|word| word.starts_with("127."))
        .unwrap()
        .to_owned()
}

#[track_caller]
pub(crate) fn open(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert!(works(&socket));
    socket
}

pub(crate) fn works(mut socket: &TcpStream) -> bool {
    socket.write_all(b"a\n").is_ok() && socket.read_exact(&mut [0; 2]).is_ok()
}

#[track_caller]
pub(crate) fn await_cut(mut socket: &TcpStream) {
    assert_eq!(
        socket.read(&mut [0]).unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
}

/// Waits until the journal has exactly these ends.
#[track_caller]
fn await_ends(lab: &Lab, reasons: &str) {
    let ends = r#"journal --action stream.closed -o json | sed -n 's/.*"reason": "\(.*\)".*/\1/p' | xargs"#;
    lab.repeat(ends, |output| output.code == 0 && output.ok() == reasons);
}

#[test]
fn only_listed_ports_are_reached_and_only_while_they_are_listed() {
    let mut lab = cluster(1, &["quic", "grpc"]);
    for node in ["quic", "grpc"] {
        lab.sh(format!(
            "seq 30000 | palyra node connect {node} ECHO --stdio | cmp - <(seq 30000)"
        ))
        .ok();
    }
    await_ends(&lab, "closed closed");
    lab.run("node connect quic web --stdio")
        .exits(7, "N1330*echo brief ssh");
    lab.run("node connect quic web")
        .exits(7, "its ports: echo brief ssh");
    lab.run("--proxy http://ann:secret@127.0.0.1:9 ssh-config")
        .exits(2, "would contain the password");
    lab.run("ssh -J jump quic")
        .exits(2, "would not connect through the cluster");
    lab.run("ssh --port web -p 2222 -o HostName=grpc.palyra alias")
        .exits(255, "N1330");
    // Ctrl-C in one session must not end a connection that others share.
    lab.sh(
        r#"coproc { exec env --default-signal=INT palyra ssh --carry=quic.palyra; }
        ask() { echo a >&"${COPROC[1]}" && read -ru "${COPROC[0]}"; }
        ask && kill -INT "$COPROC_PID" && ask && ask"#,
    )
    .ok();
    lab.run("node connect quic 22").exits(2, "starts with a letter");
    lab.run("node connect quic brief --stdio < <(exec sleep 60 2>&-)")
        .exits(4, "the connection to quic was cut");
    lab.run("ssh -oControlPersist=1 -oControlPath=c --  'x;id'")
        .exits(2, "cannot be a host name");
    lab.run("ssh --port web -o ControlPersist=1 -o ControlPath=c quic")
        .exits(255, "Received disconnect*N1330");

    let kept = open(&listen(&mut lab, "kept", "palyra node connect quic ssh"));
    let removed = open(&listen(&mut lab, "removed", "palyra node connect quic echo"));
    let address = listen(&mut lab, "upload", "palyra node connect grpc echo");
    for _ in 0..10 {
        let mut upload = open(&address);
        let mut reply = [0; 3];
        let _ = upload.write_all(&[&b"refuse\n"[..], &vec![0; 3 << 20]].concat());
        assert!(upload.read_exact(&mut reply).is_ok() && reply == *b"no\n");
    }
    lab.sh("sed -i s/Echo/other/ ports.toml; palyra node reload quic")
        .ok();
    await_cut(&removed);
    assert!(works(&kept));
    lab.ok("node connect GRPC ssh --stdio");
    lab.ok("node rename quic Grpc");
    lab.run("node connect grpc ssh --stdio").exits(11, "E1017");
}

#[test]
fn reload_says_registered_only_if_the_cluster_lists_the_new_port() {
    let lab = cluster(1, &["grpc"]);
    // The cluster refuses the reports of a node that changes its ports too often.
    for round in 0..100 {
        let port = format!("port-{round}");
        let entry = format!("[[port]]\nname = '{port}'\naddress = 80\n");
        std::fs::write(lab.path().join("ports.toml"), entry).unwrap();
        let reloaded = lab.json("node reload --data-dir grpc");
        let is_listed = lab.json("node get grpc")["ports"][0] == port.as_str();
        assert_eq!(reloaded["registered"], is_listed, "{port}");
        if !is_listed {
            assert!(round > 0);
            return;
        }
    }
    panic!("no report was refused");
}

#[test]
fn faulty_entry_for_ssh_does_not_fall_back_to_the_unlimited_option() {
    let mut lab = cluster(1, &["grpc"]);
    lab.stop("grpc");
    lab.sh(r#"printf '[[port]]\nname = "SSH"\naddress = 22\nmax_duraton = "1h"\n' >>ports.toml"#)
        .ok();
    lab.spawn(
        "grpc",
        "palyra node run --capabilities ports.toml --ssh 22 --data-dir grpc",
    );
    let node = lab.until("node get grpc", |node| node["facts"]["unavailable"].is_string());
    assert_eq!(node["ports"], serde_json::json!(["echo", "brief"]));
}

#[test]
fn connection_survives_renewals_and_is_closed_before_a_revocation_returns() {
    let mut lab = cluster(1, &["grpc"]);
    let address = listen(&mut lab, "ann", "palyra --context ann node connect grpc echo");
    let shell = open(&address);
    for _ in 0..2 {
        lab.ok("device rotate grpc --wait");
        lab.ok("--context ann operator renew");
    }
    let second = open(&address);
    assert!(works(&shell));
    lab.run("operator remove ann --reason left --yes")
        .exits(0, "connection*grpc echo");
    assert!(!works(&shell) && !works(&second));

    let token = lab.ok("token create ci --role admin --connect -o name");
    let by_token = open(&listen(
        &mut lab,
        "ci",
        &format!("env PALYRA_TOKEN={token} palyra node connect grpc echo"),
    ));
    let child = lab.sh(format!(
        "PALYRA_TOKEN={token} palyra token create child --role admin -o name"
    ));
    for command in ["node connect grpc echo", "node proxy echo"] {
        lab.sh(format!("PALYRA_TOKEN={} timeout 60 palyra {command}", child.ok()))
            .exits(3, "E3001");
    }
    lab.ok("token revoke ci");
    assert!(!works(&by_token));
    let address = listen(&mut lab, "own", "palyra node connect grpc echo");
    let shell = open(&address);
    lab.ok("connection close $(palyra connection ls --node grpc -o name) --reason idle");
    assert!(!works(&shell));
    let shell = open(&address);
    lab.ok("device revoke grpc --reason stolen --yes");
    assert!(!works(&shell));
    await_ends(&lab, "revoked revoked revoked cut revoked");
}

#[test]
fn both_policies_decide_for_as_long_as_a_connection_is_open() {
    let mut lab = cluster(1, &["grpc"]);
    add(&lab, "bob", "operator");
    let connect = "--context bob node connect grpc echo";
    let set = |rest: &str| format!("policy set -f - --yes <<<'permit (principal, {rest};'");
    lab.run(connect).exits(3, "E3000");
    lab.ok(set("action, resource)"));
    lab.run(connect).exits(3, "E0220");
    lab.ok(set(
        r#"action == Action::"connect", resource) when { context.port == "echo" }"#,
    ));
    let address = listen(&mut lab, "bob", &format!("palyra {connect}"));
    let shell = open(&address);
    lab.run("approval policy set --connections 'SHH, echo'")
        .exits(0, "no node lists the port shh");
    await_cut(&shell);
    lab.run("export | palyra diff -f -").ok();
    let mistyped = lab.run("export | sed s/shh/sshd/ | palyra diff -f -");
    assert!(mistyped.has("no node lists the port sshd"), "{mistyped}");
    lab.run("--context bob connection request grpc --port echo --for 25h")
        .exits(2, "allows at most 24h");
    lab.run(connect)
        .exits(3, "palyra connection request grpc --port echo");
    lab.run("--context bob connection request grpc --port ssh")
        .exits(3, "E0220");
    let approve = || {
        let id = lab.field(
            "--context bob connection request -l site=grpc --port echo --no-wait",
            "id",
        );
        lab.run(format!("approval describe {id}"))
            .exits(0, "bob asks to connect to echo on 1 node for 1h");
        lab.ok(format!("approval decide {id} --allow --yes"));
        (id, open(&address))
    };
    let (id, shell) = approve();
    lab.ok(format!("approval withdraw {id} --reason done --yes"));
    assert!(!works(&shell));
    let (_, shell) = approve();
    lab.run(set("action, resource)") + " --dry-run")
        .exits(0, "bob*connect*echo");
    lab.ok(set("action, resource)"));
    await_cut(&shell);
    await_ends(&lab, "approval approval policy");
}

#[test]
fn journal_records_the_end_after_a_crash_of_the_replica() {
    for replicas in [1, 3] {
        let mut lab = cluster(replicas, &["grpc"]);
        let line = format!(
            "palyra --endpoint {} node connect grpc echo",
            lab.node_addr(replicas)
        );
        let shell = open(&listen(&mut lab, "own", &line));
        lab.kill(replicas);
        await_cut(&shell);
        if replicas == 1 {
            lab.start_replica(1);
        }
        await_ends(&lab, "replica_lost");
        assert_eq!(lab.ok("connection ls -o name"), "");
    }
}

#[test]
fn proxy_reaches_only_its_nodes_and_the_console_closes_a_connection() {
    let mut lab = cluster(1, &["quic", "grpc"]);
    let address = listen(&mut lab, "proxy", "palyra node proxy echo -l site=quic");
    let targets = lab.sh(format!("curl -fs http://{address}/targets"));
    assert!(
        targets.has(r#""instance":"quic""#) && !targets.has("grpc"),
        "{targets}"
    );
    lab.sh(format!(
        "curl -fsS http://{address}/targets -H 'Host: page.example'"
    ))
    .exits(22, "404");
    let curl = format!("curl -sS --noproxy '' -x socks5h://{address}");
    assert_eq!(
        lab.sh(format!("{curl} 'http://Quic.palyra/[1-3]'")).ok(),
        "up 1\nup 1\nup 1"
    );
    lab.sh(format!("{curl} http://grpc.palyra/")).exits(97, "SOCKS5");
    await_ends(&lab, "closed");

    let shell = open(&listen(
        &mut lab,
        "own",
        "palyra --context ann node connect grpc ssh",
    ));
    lab.add_viewer("look");
    assert_eq!(lab.json("--context look connection ls")["items"][0]["source"], "");
    lab.sh(format!(
        r#"page() {{ curl -fsSk -b jar -c jar "https://127.0.0.1:{}/$1" "${{@:2}}"; }}
        page v1/auth/sign-in -d '{{"secret":"'"$(palyra session create -o name)"'"}}'
        page console/connections | tr -d '\n'
        page console/do/close-connection -d "id=$(palyra connection ls -o name)""#,
        lab.port(1, 0)
    ))
    .exits(0, "grpc*ssh*ann");
    assert!(!works(&shell));
}
