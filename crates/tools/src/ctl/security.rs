//! Implements `rushkvctl security status`.

use std::time::Duration;

use super::health::now;
use super::secret::ca_id;
use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;

/// Reason codes for problems with connection security.
const PROBLEMS: [&str; 3] = ["NOT_SECURED", "SECRET_REFUSED", "TLS_NOT_UPDATED"];

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Prints how each node protects its connections.
pub(super) async fn status(client: &Client, printer: &mut Printer) -> Outcome {
    let v1::OverviewResponse { mut nodes, problems, .. } = client.overview_of_member().await?;
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let columns = [
        column("NODE", "node"),
        column("STATE", "state"),
        column("CAS", "cas"),
        column("DAYS LEFT", "certificate_days_left"),
        column("PROBLEMS", "problems"),
    ];
    let rows: Vec<_> = nodes.iter().map(|node| row(node, &problems)).collect();
    printer.rows(&columns, &rows)?;
    Ok(0)
}

fn row(node: &v1::Node, problems: &[v1::Problem]) -> Vec<Cell> {
    let security = node.security.clone().unwrap_or_default();
    let state = match security.state() {
        v1::SecurityState::Open => "open",
        v1::SecurityState::Transition => "transition",
        v1::SecurityState::Secured => "secured",
        v1::SecurityState::Unspecified if !node.is_reachable => "unreachable",
        v1::SecurityState::Unspecified => "unknown",
    };
    let cas = security.ca_hashes.iter().map(|hash| ca_id(hash)).collect();
    let days_left = match security.certificate_expires_at_unix_ms {
        0 => Cell::Missing,
        expiry => {
            let left = Duration::from_millis(expiry).saturating_sub(now());
            Cell::Number(left.as_secs() / DAY.as_secs())
        }
    };
    let concerns_node = |problem: &&v1::Problem| {
        PROBLEMS.contains(&problem.reason.as_str()) && problem.nodes.contains(&node.name)
    };
    let problems = problems
        .iter()
        .filter(concerns_node)
        .map(|problem| format!("{}: {}", problem.message, problem.fix))
        .collect();
    vec![Cell::name(&node.name), state.into(), Cell::List(cas), days_left, Cell::List(problems)]
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::ctl;
    use crate::terminal::testing::{ToolOutput, run_program};
    use rushkv_fake::Fake;
    use rushkv_protocol::proto::v1;
    use rushkv_protocol::secret;
    use rushkv_protocol::secret::Authority;

    async fn run(fake: &Fake, words: &[&str]) -> ToolOutput {
        run_program(ctl::run, &fake.address, words).await
    }

    fn secured(ca_hashes: &[[u8; 32]]) -> v1::NodeSecurity {
        v1::NodeSecurity {
            state: v1::SecurityState::Secured.into(),
            ca_hashes: ca_hashes.iter().map(|hash| hash.to_vec().into()).collect(),
            certificate_expires_at_unix_ms: 0,
        }
    }

    #[tokio::test]
    async fn the_status_shows_states_authorities_and_certificates() {
        let fake = Fake::start().await;
        fake.set_node_count(3);
        let expired =
            v1::NodeSecurity { certificate_expires_at_unix_ms: 1, ..secured(&[[0xab; 32], [1; 32]]) };
        fake.set_security("node1", expired);
        let open = v1::NodeSecurity { state: v1::SecurityState::Open.into(), ..v1::NodeSecurity::default() };
        fake.set_security("node2", open);
        let output = run(&fake, &["security", "status", "-o", "plain"]).await;
        let expected = "\
node1\tsecured\tabababababababab,0101010101010101\t0\t
node2\topen\t\t\t
node3\tunknown\t\t\t
";
        assert_eq!((output.exit, output.text().as_str()), (0, expected), "{output:?}");
    }

    #[tokio::test]
    async fn a_node_that_leaves_a_secured_cluster_still_has_its_secret() {
        for words in [
            &["cluster", "leave", "node4"][..],
            &["node", "replace", "node4"],
            &["leave", "node4"],
            &["node", "replace", "node4", "db5:8080"],
        ] {
            for is_secured in [false, true] {
                let fake = Fake::start().await;
                fake.set_node_count(4);
                if is_secured {
                    fake.set_security("node1", secured(&[[7; 32]]));
                }
                let output = run(&fake, words).await;
                let has_reminder = output.err.contains("node4 still has the cluster secret");
                assert_eq!((output.exit, has_reminder), (0, is_secured), "{words:?}: {output:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_secret_is_replaced_in_two_steps_that_all_nodes_must_take() {
        let fake = Fake::start().await;
        fake.set_node_count(2);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.secret");
        secret::create(&file).unwrap();
        let path = file.to_str().unwrap();
        let secrets = || secret::read(&file).unwrap().unwrap();
        let hashes = || -> Vec<[u8; 32]> {
            secrets().iter().map(|secret| Authority::new(secret).key_hash()).collect()
        };
        let rotate = async || {
            let retire = hashes().get(1).map(|old| format!("--retire={}", super::ca_id(old)));
            run(&fake, &Vec::from_iter(["secret", "rotate", path].into_iter().chain(retire.as_deref()))).await
        };
        let first = secrets();
        for (step, next, count) in [
            ("added a new secret", "--retire", 2),
            ("removed the old secret", "copy the file", 1),
            ("added a new secret", "--retire", 2),
        ] {
            let before = fs::read(&file).unwrap();
            fake.set_security("node1", secured(&hashes()));
            fake.set_security("node2", secured(&[[7; 32]]));
            let refused = rotate().await;
            assert!(
                refused.exit == 4 && refused.err.contains("node2 does not use the current"),
                "{refused:?}"
            );
            assert_eq!(fs::read(&file).unwrap(), before);
            fake.set_security("node2", secured(&hashes()));
            let repeated: &[&str] = if secrets().len() == 2 { &[] } else { &["--retire=0123"] };
            for flags in [repeated, &["--retire=4567"]] {
                assert_ne!(
                    run(&fake, &[&["secret", "rotate", path], flags].concat()).await.exit,
                    0,
                    "{flags:?}"
                );
                assert_eq!(fs::read(&file).unwrap(), before, "a repeated command takes no further step");
            }
            let done = rotate().await;
            assert!(
                done.exit == 0 && done.text().starts_with(step) && done.text().contains(next),
                "{done:?}"
            );
            assert_eq!(secrets().len(), count);
        }
        assert!(!secrets().contains(&first[0]));
    }
}
