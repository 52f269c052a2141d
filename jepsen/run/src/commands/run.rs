//! `jepsen run`: one workload under faults, and the verdict.

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_jepsen_check::evidence::{Setting, Window};
use palyra_jepsen_check::{Facts, History};
use tokio_util::sync::CancellationToken;

use crate::abilities::{Abilities, Ability};
use crate::cli::{Form, Keep, RunArgs, Unable, Usage};
use crate::cluster::{Cluster, Parts, Programs};
use crate::conduct::{Course, Done, conduct};
use crate::disk::{self, Disks, Medium};
use crate::inside::{self, Ground};
use crate::judge::{self, Results};
use crate::nemesis::{self, Asked, Scene};
use crate::net::Net;
use crate::plan::{self, Step, Wish};
use crate::record::{Clock, Record};
use crate::run::{Ingredients, Phase, Run, Settings};
use crate::store::{self, Kept, KeptEnd};
use crate::workloads::{self, Workload};
use crate::{daemon, equipment};

/// Runs the workload, inside namespaces if available. Returns the exit code.
///
/// # Errors
/// [`Usage`] for invalid arguments; any other error is a harness failure.
pub fn main(args: &RunArgs) -> Result<u8> {
    // Validate the arguments before entering the namespaces, to report errors at once.
    let workload: Arc<dyn Workload> = workloads::find(&args.workload).map_err(usage)?.into();
    let mut settings = settings(args, workload.as_ref())?;
    let (ground, reduced) = match inside::here() {
        Some(ground) => (ground, None),
        None => inside::best_ground(),
    };
    let asked = nemesis::parse(&settings.nemeses, |_| true).map_err(usage)?;
    if args.nemesis_interval.is_none() {
        let needed = asked.iter().map(|asked| asked.nemesis.interval());
        settings.interval = needed.fold(settings.interval, Duration::max);
    }
    Programs::find(settings.binary.as_deref()).map_err(usage)?;
    first_programs(&settings, workload.as_ref()).map_err(usage)?;
    if inside::here().is_none() {
        if let Some(why) = reduced {
            eprintln!("jepsen: reduced: {why}");
        }
        return inside::enter(ground);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let results = runtime.block_on(whole(ground, settings, &workload, args))?;
    tell(&results, args.output)?;
    // Do not wait for leftover tasks; they stop when the process exits.
    runtime.shutdown_background();
    Ok(results.exit_code())
}

/// Returns the programs that the cluster is bootstrapped with.
fn first_programs(settings: &Settings, workload: &dyn Workload) -> Result<Programs> {
    if !workload.begins_old() {
        return Programs::find(settings.binary.as_deref());
    }
    let missing = "this workload begins with an earlier release: --old-binary DIR";
    Programs::find(Some(settings.old_binary.as_deref().context(missing)?))
}

fn usage(error: anyhow::Error) -> anyhow::Error {
    Usage(format!("{error:#}")).into()
}

/// Parses a client count: `6`, or `2n` for two per replica.
fn clients(text: &str, replicas: u64) -> Result<u64> {
    let (digits, each) = match text.strip_suffix('n') {
        Some(digits) => (digits, replicas),
        None => (text, 1),
    };
    let clients = digits
        .parse::<u64>()
        .ok()
        .and_then(|count| count.checked_mul(each));
    match clients {
        Some(clients @ 1..=1_000) => Ok(clients),
        _ => Err(Usage(format!(
            "--concurrency {text}: from 1 to 1000 clients, or 2n for two for each replica"
        ))
        .into()),
    }
}

pub(crate) fn settings(args: &RunArgs, workload: &dyn Workload) -> Result<Settings> {
    let seed = match args.seed {
        Some(seed) => seed,
        None => u64::from(std::process::id()) ^ palyra_client::wall_ms() & 0xff_ffff,
    };
    let concurrency = match &args.concurrency {
        Some(text) => clients(text, args.replicas)?,
        None => workload.clients().max(2 * args.replicas),
    };
    if concurrency < workload.clients() {
        let (name, least) = (&args.workload, workload.clients());
        return Err(Usage(format!(
            "--concurrency {concurrency}: {name} needs {least} clients"
        ))
        .into());
    }
    let nemeses = args
        .nemesis
        .iter()
        .filter(|name| *name != "none" && !name.is_empty());
    Ok(Settings {
        workload: args.workload.clone(),
        nemeses: nemeses
            .map(|name| match name.as_str() {
                "usual" => nemesis::usual(&args.workload),
                name => name.to_owned(),
            })
            .collect(),
        time: args.time,
        seed,
        replicas: args.replicas,
        rate: args.rate,
        concurrency,
        interval: args.nemesis_interval.unwrap_or_else(|| workload.interval()),
        target: args.target.map(|target| target.to_string()),
        fabric: args.fabric.clone(),
        boot_offsets: args.boot_offsets,
        disk: args.disk.clone(),
        binary: args.binary.clone(),
        old_binary: args.old_binary.clone(),
        plan: args.plan.clone(),
        keep: match args.keep {
            Keep::Always => "always".to_owned(),
            Keep::Fail => "fail".to_owned(),
        },
    })
}

async fn whole(
    ground: Ground,
    settings: Settings,
    workload: &Arc<dyn Workload>,
    args: &RunArgs,
) -> Result<Results> {
    let stop = inside::asked_to_stop();
    let name = args.name.as_deref().unwrap_or(&settings.workload);
    let folder = store::make(&args.store, name, settings.seed)?;
    let programs = first_programs(&settings, workload.as_ref())?;
    let mut abilities = equipment::abilities(ground, &settings);
    let medium = medium(ground, &settings, &folder, &mut abilities)?;
    equipment::scene(&mut abilities, &settings, workload.hosts());
    let short_log = daemon::attempt(&mut abilities, &programs, &settings).await?;
    // If planning fails, the run's directory holds nothing useful.
    let forget = |_: &anyhow::Error| drop(std::fs::remove_dir_all(&folder));
    let (asked, steps) = planned(&settings, &abilities, workload).inspect_err(forget)?;
    plan::write(&folder.join("plan.jsonl"), &steps)?;
    let names: Vec<String> = asked
        .iter()
        .map(|asked| asked.nemesis.name().to_owned())
        .collect();
    // A replica can go back only while another one on the old release keeps the feature level from rising.
    let first = match needs(&settings, Ability::OldBinary)? {
        true => Programs::find(settings.old_binary.as_deref())?,
        false => programs.clone(),
    };
    let net = network(ground, &settings, &asked, workload.needs()).await?;
    let record = Record::new(Clock::begin());
    let data = data_folder(medium, &folder).await?;
    let cluster = Cluster::new(Parts {
        data: data.clone(),
        logs: folder.join("logs"),
        programs,
        settings: daemon::configuration(workload.settings(), &asked, short_log)?,
        net: net.clone(),
        clocks: equipment::clocks(&settings, &asked, &data)?,
        disks: Disks::new(medium, settings.seed),
    })?;
    let run = Arc::new(Run::new(Ingredients {
        settings: settings.clone(),
        cluster: Arc::new(cluster),
        net,
        record: record.clone(),
        abilities,
        host_count: workload.hosts(),
        stop: stop.clone(),
    }));
    let telling = CancellationToken::new();
    let _told = telling.clone().drop_guard();
    if std::io::stderr().is_terminal() {
        tokio::spawn(progress(Arc::clone(&run), telling.clone()));
    }
    let began = palyra_began();
    let went = async {
        run.cluster
            .bootstrap(settings.replicas, &first)
            .await
            .context("the cluster's birth")?;
        conduct(&run, workload, asked, steps).await
    };
    let course = went
        .await
        .map_err(|error| error.context(format!("see {}", folder.join("logs").display())))?;
    let kept = keep(&run, workload.as_ref(), ground, names, course, began);
    let results = settle(&record.close(), &kept, &folder)?;
    end(&run, &results, &data, &folder).await?;
    Ok(results)
}

/// Saves the history, checks it, and writes the results.
pub(crate) fn settle(history: &History, kept: &Kept, folder: &Path) -> Result<Results> {
    store::write_json(&folder.join("run.json"), kept)?;
    history.save(&folder.join("history.jsonl"))?;
    sound(history)?;
    let results = judge::judge(kept, history, &folder.display().to_string());
    results.export(folder, history)?;
    Ok(results)
}

/// Chooses the storage for data directories, and records the disk and cgroup abilities.
fn medium(ground: Ground, settings: &Settings, folder: &Path, abilities: &mut Abilities) -> Result<Medium> {
    nemesis::limits::note(abilities);
    let needed = needs(settings, Ability::Fuse)?;
    let scratch = folder.join("probe");
    disk::choose(abilities, &settings.disk, ground, needed, &scratch).map_err(usage)
}

/// Returns the names of the requested nemeses, from the plan file if one was given.
fn asked_for(settings: &Settings) -> Result<Vec<String>> {
    let Some(path) = &settings.plan else {
        return Ok(settings.nemeses.clone());
    };
    let mut names: Vec<String> = plan::read(path)?.into_iter().map(|step| step.nemesis).collect();
    names.sort();
    names.dedup();
    Ok(names)
}

/// Returns whether any requested nemesis needs `ability`.
fn needs(settings: &Settings, ability: Ability) -> Result<bool> {
    let asked = nemesis::parse(&asked_for(settings)?, |_| true)?;
    Ok(asked.iter().any(|asked| asked.kind.needs.contains(&ability)))
}

/// Fails before the run if this machine cannot inject a requested fault.
fn check(asked: &[Asked], abilities: &Abilities) -> Result<()> {
    for Asked { kind, nemesis } in asked {
        let unable = |why| Unable(format!("{} cannot happen on this machine: {why}", nemesis.name()));
        abilities.have(kind.needs).map_err(unable)?;
    }
    Ok(())
}

fn planned(
    settings: &Settings,
    abilities: &Abilities,
    workload: &Arc<dyn Workload>,
) -> Result<(Vec<Asked>, Vec<Step>)> {
    let can = |kind: &nemesis::Kind| {
        // With fewer than five replicas, a ring partition would not cut any link.
        let fits = kind.name != "partition:ring" || settings.replicas >= 5;
        fits && abilities.have(kind.needs).is_ok()
    };
    let scene = Scene {
        replicas: (1..=settings.replicas).collect(),
        hosts: workload.hosts(),
    };
    let asked = nemesis::parse(&asked_for(settings)?, can)?;
    check(&asked, abilities)?;
    abilities
        .have(workload.needs())
        .map_err(|why| Unable(format!("{} cannot run on this machine: {why}", workload.name())))?;
    if let Some(path) = &settings.plan {
        return Ok((asked, plan::read(path)?));
    }
    let wish = Wish {
        seed: settings.seed,
        window: settings.window(),
        interval: settings.interval,
        target: settings.target(),
    };
    let steps = plan::draw(&wish, &asked, &scene);
    Ok((asked, steps))
}

async fn network(ground: Ground, settings: &Settings, asked: &[Asked], needs: &[Ability]) -> Result<Net> {
    if !ground.is_apart() {
        return Ok(Net::new(None));
    }
    // Mount a private /run for namespaces and data, so that the host's /run stays unchanged.
    crate::net::tool(&["mount", "-t", "tmpfs", "-o", "mode=755", "jepsen", "/run"], "").await?;
    Ok(Net::new(Some(equipment::fabric(settings, asked, needs).await?)))
}

async fn data_folder(medium: Medium, folder: &Path) -> Result<PathBuf> {
    let data = match medium {
        Medium::Dir => folder.join("data"),
        Medium::Faultfs | Medium::Tmpfs => PathBuf::from("/run/jepsen/data"),
    };
    tokio::fs::create_dir_all(&data)
        .await
        .with_context(|| format!("cannot make {}", data.display()))?;
    Ok(data)
}

pub(crate) fn palyra_began() -> String {
    time::OffsetDateTime::now_utc().to_string()
}

pub(crate) fn keep(
    run: &Run,
    workload: &dyn Workload,
    ground: Ground,
    nemeses: Vec<String>,
    course: Course,
    began: String,
) -> Kept {
    let ended = run.cluster.ended().into_iter().map(|end| KeptEnd {
        time: end.time,
        replica: end.replica,
        how: end.how,
        allowed: end.allowed,
    });
    let mut facts = Facts {
        bounds: workload.bounds(),
        replicas: replica_names(&run.cluster.voters()),
        learners: replica_names(&run.cluster.learners()),
        // All replicas were restarted after the clients stopped, and they agree, so no request is in flight.
        settled: !run.cluster.is_existing() && !course.broken_off && course.diverged.is_none(),
        ..Facts::default()
    };
    facts.bounds.insert("late_ms".to_owned(), course.late_ms as f64);
    workload.tell(&mut facts);
    Kept {
        settings: run.settings.clone(),
        nemeses,
        ground,
        fabric: run.net.name().to_owned(),
        floors: workload.floors().iter().map(|name| (*name).to_owned()).collect(),
        facts,
        setting: setting(run, &course),
        course,
        ended: ended.collect(),
        began,
        existing: None,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

fn replica_names(ids: &[u64]) -> Vec<String> {
    ids.iter().map(|id| format!("r{id}")).collect()
}

/// Fails if the history is malformed. That is a harness bug, and no verdict can be based on it.
fn sound(history: &History) -> Result<()> {
    let problems = history.problems();
    match problems.first() {
        None => Ok(()),
        Some(first) => bail!(
            "the harness wrote a history that breaks its rules ({} places): {first}",
            problems.len()
        ),
    }
}

/// Returns the time windows of the faults, for checkers with time bounds.
fn setting(run: &Run, course: &Course) -> Setting {
    let window = |done: &Done| Window {
        from: done.began,
        to: done.ended,
        name: done.step.nemesis.clone(),
        isolated: done.isolated.iter().map(|id| format!("r{id}")).collect(),
    };
    let mut faults: Vec<Window> = course
        .faults
        .iter()
        .filter(|done| done.ended > done.began)
        .map(window)
        .collect();
    let (spans, healed) = run
        .record
        .read(|history| (crate::floors::phases(history), history.healed()));
    if let Some(last) = spans.get(&Phase::Final)
        && !run.cluster.is_existing()
    {
        faults.push(Window {
            from: last.from,
            to: healed.unwrap_or(last.to),
            name: "restart of all".to_owned(),
            isolated: Vec::new(),
        });
    }
    let now = run.record.clock().nanos() / 1_000_000;
    Setting {
        faults,
        epoch_ms: Some(palyra_client::wall_ms().saturating_sub(now)),
        end: spans.get(&Phase::After).map_or(0, |span| span.to),
        ..Setting::default()
    }
}

/// Kills the replicas. Keeps their data if requested, or if the run did not pass.
async fn end(run: &Run, results: &Results, data: &Path, folder: &Path) -> Result<()> {
    let stops = run
        .cluster
        .replicas()
        .into_iter()
        .map(|id| async move { drop(run.cluster.kill(id).await) });
    futures::future::join_all(stops).await;
    let kept = run.settings.keep == "always" || results.valid != Some(true);
    let target = folder.join("data");
    if kept && data != target {
        let (from, to) = (data.display().to_string(), target.display().to_string());
        crate::net::tool(&["cp", "-a", &from, &to], "")
            .await
            .context("keeping the data folders")?;
    } else if !kept && data == target {
        tokio::fs::remove_dir_all(data).await?;
    }
    Ok(())
}

/// Prints the results.
///
/// # Errors
/// When they cannot be serialised as JSON.
pub(crate) fn tell(results: &Results, form: Form) -> Result<()> {
    let text = match form {
        Form::Json => serde_json::to_string(results)?,
        Form::Text => checks(results) + &results.line(),
    };
    // Ignore a closed stdout, as after a cancelled scenario. The store has the results.
    drop(writeln!(std::io::stdout(), "{text}"));
    Ok(())
}

/// Formats the results with one line per check.
fn checks(results: &Results) -> String {
    let mut text = String::new();
    for check in &results.checks {
        let (word, rest) = match &check.outcome {
            palyra_jepsen_check::Outcome::Valid => ("ok      ", String::new()),
            palyra_jepsen_check::Outcome::Unknown { why } => ("unknown ", format!(": {why}")),
            palyra_jepsen_check::Outcome::Invalid { violations } => {
                let first = violations
                    .first()
                    .map(|violation| violation.what.as_str())
                    .unwrap_or_default();
                ("VIOLATED", format!(": {first} ({} in all)", violations.len()))
            }
        };
        text += &format!("{word} {}{rest}\n", check.name);
    }
    if results.starved {
        let late = results.late_ms;
        text += &format!(
            "the harness itself was late by {late} ms: this machine is too busy for times to mean much\n"
        );
    }
    text
}

/// Keeps a one-line progress display up to date until `stop`.
pub(crate) async fn progress(run: Arc<Run>, stop: CancellationToken) {
    let began = std::time::Instant::now();
    let mut glance = judge::Glance::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(500)) => {},
            () = stop.cancelled() => break,
        }
        let phase = match run.phase() {
            Phase::Prepare => "preparing",
            Phase::Before => "quiet",
            Phase::Faults => "faults",
            Phase::After => "healed",
            Phase::Final => "last reads",
            Phase::Over => "judging",
        };
        run.record.read(|history| glance.renew(history));
        let leader = run
            .leaders
            .now()
            .map_or_else(|| "nobody".to_owned(), |leader| format!("r{}", leader.replica));
        // The terminal may have closed.
        drop(write!(
            std::io::stderr(),
            "\r\x1b[K{:>5}s {phase:<10} ok {} fail {} info {}  {leader} leads",
            began.elapsed().as_secs(),
            glance.ok,
            glance.fail,
            glance.info
        ));
    }
    eprint!("\r\x1b[K");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_fault_is_rejected_before_the_run_starts() {
        let asked = nemesis::parse(&["kill".to_owned(), "partition:leader".to_owned()], |_| true).unwrap();
        let mut abilities = Abilities::default();
        abilities.no(Ability::Network, "there is no nft: apt-get install nftables");
        let refused = check(&asked, &abilities).unwrap_err();
        assert!(refused.is::<Unable>());
        assert_eq!(
            refused.to_string(),
            "partition:leader cannot happen on this machine: it needs network: there is no nft: \
                apt-get install nftables"
        );
        abilities.yes(Ability::Network);
        check(&asked, &abilities).unwrap();
    }
}
