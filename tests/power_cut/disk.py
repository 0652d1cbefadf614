"""An ext4 file system in an image file, which can be cut off as by a power failure."""

import fcntl
import os
import struct
import subprocess
import time
from pathlib import Path

IMAGE_BYTES = 2 << 30
# From the kernel's ext4.h. With this flag neither data nor the file system's journal is written out.
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2


class NotOurMount(Exception):
    """The directory is not the mounted image."""


class Disk:
    """The image and its mount point are made in `directory`. Mounting needs root."""

    def __init__(self, directory: Path, data_mode: str) -> None:
        self.image, self.root = directory.resolve() / "image", directory.resolve() / "mount"
        self.data_mode = data_mode
        self.root.mkdir()
        with self.image.open("xb") as file:
            file.truncate(IMAGE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0", self.image], check=True)

    def mount(self) -> None:
        subprocess.run(["mount", "-t", "ext4", "-o", f"loop,data={self.data_mode}", self.image, self.root], check=True)

    def unmount(self) -> None:
        """Waits for the children of a killed broker, which may keep files open a little longer."""
        deadline = time.monotonic() + 60
        while self.root.is_mount():
            done = subprocess.run(["umount", self.root], capture_output=True, text=True)
            if done.returncode and time.monotonic() > deadline:
                raise OSError(done.stderr)
            time.sleep(0.1 if done.returncode else 0)

    def sync(self) -> None:
        subprocess.run(["sync", "--file-system", self.root], check=True)

    def cut(self) -> None:
        """Discards all that is not on the device yet. Every later write or sync fails until the next mount."""
        descriptor = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            # The ioctl stops whichever file system the descriptor is on, so the check uses the same descriptor.
            if not self.holds(descriptor):
                raise NotOurMount(f"{self.root} is not on a loop device of {self.image}")
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)

    def holds(self, descriptor: int) -> bool:
        """Whether the open file is on a loop device that is backed by the image."""
        device = os.fstat(descriptor).st_dev
        backing_file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
        return backing_file.exists() and backing_file.read_text() == f"{self.image}\n"
