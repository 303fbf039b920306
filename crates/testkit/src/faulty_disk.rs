//! An ext4 file system in a file on a loop device. It can lose power, fail, stall and run out of space.
//!
//! [`FaultyDisk::cut`] shuts ext4 down without writing its journal. After [`FaultyDisk::remount`], all fsynced data is
//! there, and other data may be lost. Between these two calls, writes and fsyncs fail with EIO. [`FaultyDisk::fail`]
//! makes the device below the file system fail instead: writes still reach the page cache, but their fsync fails with
//! EIO.
//!
//! Needs root, Linux, `mkfs.ext4`, `losetup`, `mount` and `umount`, and panics without them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Maximum time to wait for processes that still use the file system.
const BUSY_WAIT: Duration = Duration::from_secs(20);

/// `EXT4_IOC_SHUTDOWN`, and its flag that leaves the journal unwritten.
const SHUTDOWN: rustix::ioctl::Opcode = 0x8004_587d;
const SHUTDOWN_NOLOGFLUSH: u32 = 2;

/// `FIFREEZE` and `FITHAW`. Both ignore their argument.
const FREEZE: rustix::ioctl::Opcode = 0xc004_5877;
const THAW: rustix::ioctl::Opcode = 0xc004_5878;

/// `LOOP_SET_STATUS64` and `LOOP_GET_STATUS64`, their argument, and the index of its field `lo_sizelimit`.
const SET_STATUS: rustix::ioctl::Opcode = 0x4c04;
const GET_STATUS: rustix::ioctl::Opcode = 0x4c05;
type LoopStatus = [u64; 29];
const SIZE_LIMIT: usize = 4;

/// Number of bytes at the start of a failing device that can still be read and written.
const FAILING_BYTES: u64 = 4096;

/// A mounted file system. Dropping it unmounts the file system and detaches its loop device.
pub struct FaultyDisk {
    /// Contains the image and the mount point. It is removed after `drop` has unmounted the file system.
    dir: tempfile::TempDir,
    image: PathBuf,
    device: String,
    mount_point: PathBuf,
    mounted: bool,
    /// Number of images so far.
    lives: u32,
}

impl FaultyDisk {
    pub fn new(size_mib: u64) -> FaultyDisk {
        assert!(
            rustix::process::geteuid().is_root(),
            "the power-loss tests mount a file system: run as root"
        );
        let dir = tempfile::tempdir().expect("a temporary directory");
        let image = dir.path().join("disk.img");
        let mount_point = dir.path().join("mnt");
        std::fs::create_dir(&mount_point).expect("the mount point");
        File::create(&image).and_then(|file| file.set_len(size_mib << 20)).expect("the image");
        // Reserve no blocks for root: a full disk must be full for root, too.
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image));
        let device = attach(&image);
        let mut power = FaultyDisk { dir, image, device, mount_point, mounted: false, lives: 1 };
        power.mount();
        power
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Cuts the power. All further access to the file system fails.
    pub fn cut(&self) {
        set::<SHUTDOWN, u32>(&self.mount_point, SHUTDOWN_NOLOGFLUSH);
    }

    /// Makes all reads and writes beyond the first [`FAILING_BYTES`] of the device fail. The file system notices this
    /// only when it writes data back.
    pub fn fail(&self) {
        self.limit(FAILING_BYTES);
    }

    /// Repairs the device. The file system may have shut down, so call [`FaultyDisk::cut`], which stops all writes, and
    /// [`FaultyDisk::remount`].
    pub fn repair(&self) {
        self.limit(0);
    }

    fn limit(&self, bytes: u64) {
        let device = File::open(&self.device).expect("the device can be opened");
        // SAFETY: the opcode writes a loop_info64, which is 232 bytes of integers, into the getter's buffer.
        #[allow(unsafe_code)] // there is no safe wrapper for this ioctl
        let status = unsafe {
            let get = rustix::ioctl::Getter::<GET_STATUS, LoopStatus>::new();
            rustix::ioctl::ioctl(&device, get)
        };
        let mut status = status.expect("the loop device returns its status");
        status[SIZE_LIMIT] = bytes;
        set::<SET_STATUS, LoopStatus>(Path::new(&self.device), status);
    }

    /// Blocks all writes for this long.
    pub fn stall(&self, time: Duration) {
        set::<FREEZE, u32>(&self.mount_point, 0);
        std::thread::sleep(time);
        set::<THAW, u32>(&self.mount_point, 0);
    }

    /// Allocates space until only `left` bytes are free. [`FaultyDisk::make_room`] releases it.
    pub fn fill(&self, left: u64) {
        let status = rustix::fs::statvfs(&self.mount_point).expect("the file system is mounted");
        let taken = (status.f_bavail * status.f_frsize).saturating_sub(left);
        let ballast = File::create(self.ballast()).expect("the ballast can be created");
        let allocate = rustix::fs::FallocateFlags::empty();
        rustix::fs::fallocate(&ballast, allocate, 0, taken).expect("enough space is free");
    }

    pub fn make_room(&self) {
        std::fs::remove_file(self.ballast()).expect("the ballast exists");
        // Sync the directory. Otherwise the file could reappear after a power loss.
        let folder = File::open(&self.mount_point).expect("the folder can be opened");
        folder.sync_all().expect("the removal is durable");
    }

    fn ballast(&self) -> PathBuf {
        self.mount_point.join("ballast")
    }

    /// Restores the power and mounts the on-disk state. All processes must close their files on the old mount within
    /// seconds.
    pub fn remount(&mut self) {
        self.unmount();
        self.detach();
        if self.is_attached() {
            // Another process has copied the machine's mounts in the meantime, as `ip netns exec` does. The copy keeps
            // the old file system alive, and the kernel may still write to the old device. If both file systems shared
            // the image, these writes would corrupt the new one. So continue with a copy of the image. It can be made
            // at any time: the old file system is shut down, so its journal can recover the copy.
            self.lives += 1;
            let copy = self.dir.path().join(format!("disk-{}.img", self.lives));
            run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&copy));
            std::fs::remove_file(&self.image).expect("the image exists");
            self.image = copy;
        }
        self.device = attach(&self.image);
        self.mount();
    }

    /// Returns whether a loop device still uses the image.
    fn is_attached(&self) -> bool {
        let attached = run(Command::new("losetup")
            .args(["--noheadings", "--output", "NAME", "--associated"])
            .arg(&self.image));
        !attached.is_empty()
    }

    fn detach(&self) {
        if let Err(error) = try_run(Command::new("losetup").args(["--detach", &self.device])) {
            eprintln!("{error}");
        }
    }

    fn mount(&mut self) {
        run(Command::new("mount").args(["-t", "ext4", &self.device]).arg(&self.mount_point));
        self.mounted = true;
    }

    fn unmount(&mut self) {
        let give_up = Instant::now() + BUSY_WAIT;
        while let Err(error) = try_run(Command::new("umount").arg(&self.mount_point)) {
            assert!(Instant::now() < give_up, "still in use: {error}");
            std::thread::sleep(Duration::from_millis(50));
        }
        self.mounted = false;
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // After a failed test, files may still be open. A lazy unmount completes once they are closed.
        if self.mounted
            && let Err(error) = try_run(Command::new("umount").arg("--lazy").arg(&self.mount_point))
        {
            eprintln!("{error}");
        }
        self.detach();
    }
}

/// Calls an ioctl that takes a pointer to a `T`.
fn set<const OPCODE: rustix::ioctl::Opcode, T>(path: &Path, value: T) {
    let file = File::open(path).expect("the path can be opened");
    // SAFETY: the opcodes above read a `T` through the pointer, which is valid during the call.
    #[allow(unsafe_code)] // there is no safe wrapper for these ioctls
    let result = unsafe { rustix::ioctl::ioctl(&file, rustix::ioctl::Setter::<OPCODE, T>::new(value)) };
    result.unwrap_or_else(|error| panic!("{}: ioctl {OPCODE:x}: {error}", path.display()));
}

fn attach(image: &Path) -> String {
    run(Command::new("losetup").args(["--find", "--show"]).arg(image))
}

/// Runs a command and returns its output.
fn run(command: &mut Command) -> String {
    try_run(command).unwrap_or_else(|error| panic!("{error} (make test-deps installs the required packages)"))
}

fn try_run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!(
            "{command:?}: {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_string())
}
