//! Repeatedly kills a node with `kill -9` under load. After each restart, every acknowledged write must be there, no
//! write may have been applied twice, and the versions must be correct.

use std::time::Duration;

use crate::load::Load;
use crate::process::Daemon;

const WRITERS: u32 = 16;

/// Kills a node repeatedly under load. With `stop_midway`, also stops the node while it recovers from each kill.
pub async fn kill_repeatedly(engine: &'static str, kills: u64, stop_midway: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut daemon = Daemon::new(&dir.path().join("data"), engine);
    let mut load = Load::new("killed", WRITERS);
    let mut random: u64 = 0x2545_f491_4f6c_dd1d;
    let mut slowest = Duration::ZERO;
    daemon.start();
    daemon.wait_until_serving().await;
    for round in 0..kills {
        load.run_on(&[daemon.channel()]);
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(round);
        load.advance(1).await;
        tokio::time::sleep(Duration::from_millis((random >> 33) % 380)).await;
        daemon.kill();
        load.stop().await;
        if stop_midway {
            daemon.start();
            tokio::time::sleep(Duration::from_millis((random >> 40) % 400)).await;
            // The stop may report an error if the node was not serving yet. The data must survive either way.
            daemon.stop();
        }
        daemon.start();
        slowest = slowest.max(daemon.wait_until_serving().await);
        load.verify(&[daemon.channel()]).await;
    }
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    daemon.start();
    daemon.wait_until_serving().await;
    load.verify(&[daemon.channel()]).await;
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
    println!(
        "{engine}: {kills} kills, {} writes acknowledged and found, slowest restart {slowest:?}",
        load.acknowledged()
    );
}
