# shellcheck shell=bash disable=SC2154
# Builds the guest's root file systems, its RAUC bundles and its factory disk.

# A change to make_base needs a new number here.
base_tree=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/os/bookworm-1
slot_mib=256
# These directories are on the data partition, so both slots share them.
shared=(/var/lib/palyra-node /var/lib/palyra-runner /var/lib/private /etc/palyra)

# Creates the Debian system from which every image is derived.
make_base() {
    local root=$base_tree.new kernel
    rm -rf --one-file-system "$root"
    # With its own mount namespace, an interrupted debootstrap leaves nothing mounted.
    unshare --mount debootstrap --variant=minbase \
        --include=systemd-sysv,udev,dbus,kmod,rauc,rauc-service,grub-common bookworm "$root" \
        ${PALYRA_LAB_MIRROR:+"$PALYRA_LAB_MIRROR"} || return
    # The kernel has NVMe and ext4 built in. It needs no initrd, so its package is only unpacked.
    chroot "$root" apt-get update || return
    kernel=$(chroot "$root" apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2 }')
    chroot "$root" apt-get -o APT::Sandbox::User=root download "$kernel" || return
    dpkg-deb --fsys-tarfile "$root"/linux-image-*.deb | tar -x -C "$root" --keep-directory-symlink || return
    mv "$root"/boot/vmlinuz-* "$root/boot/vmlinuz" || return
    prune_modules "$root" "${kernel#linux-image-}" || return
    rm -rf "$root"/linux-image-*.deb "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* \
        "$root"/usr/share/{doc,man,info,locale,grub,zoneinfo} "$root"/usr/lib/{*/gconv,udev/hwdb.bin,udev/hwdb.d}
    find "$root"/usr/{bin,sbin} -name 'grub-*' ! -name grub-editenv -delete
    mv -T "$root" "$base_tree"
}

prune_modules() { # prune_modules ROOT RELEASE
    local root=$1 needed
    chroot "$root" depmod "$2" || return
    needed=$(chroot "$root" modprobe --set-version "$2" --show-depends --all \
        virtio_pci virtio_net virtio_rng loop squashfs dm_verity autofs4 | awk '$1 == "insmod" { print $2 }') || return
    find "$root/lib/modules" -name '*.ko' | grep -vF "$needed" | xargs -d '\n' rm
    chroot "$root" depmod "$2"
}

put() { install -D -m "${2:-0644}" /dev/stdin "$1"; } # put FILE [MODE]: writes standard input to the file

# Writes what a maker of boxes would add to Debian: the partitions, the network, RAUC and an application.
configure_system() { # configure_system ROOT VERSION
    local root=$1 directory
    echo "IMAGE_VERSION=$2" >>"$root/usr/lib/os-release"
    echo box >"$root/etc/hostname"
    echo '127.0.0.1 localhost box' >"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
    echo 5f0c6c1e9d0b4c0f8a3d2b7e6a914c55 >"$root/etc/machine-id"
    # The user owns files on the data partition, so every image must give it the same id.
    chroot "$root" groupadd --system --gid 902 palyra-node
    chroot "$root" useradd --system --uid 902 --gid 902 --home-dir /var/lib/palyra-node \
        --shell /usr/sbin/nologin palyra-node

    mkdir -p "$root"/{data,grub}
    printf '%s\n' '/dev/nvme0n1p1 /grub ext2 sync 0 2' '/dev/nvme0n1p4 /data ext4 defaults 0 2' >"$root/etc/fstab"
    for directory in "${shared[@]}"; do
        mkdir -p "$root$directory"
        echo "/data$directory $directory none bind 0 0" >>"$root/etc/fstab"
    done
    printf '%s\n' '[Match]' Type=ether '[Network]' "Address=$guest/24" LinkLocalAddressing=no |
        put "$root/etc/systemd/network/wired.network"

    put "$root/etc/rauc/keyring.pem" <maker.pem
    put "$root/etc/rauc/system.conf" <"$suite/system.conf"
    put "$root/etc/systemd/system/rauc-mark-good.service" <<END
[Unit]
Description=Mark the booted slot as good
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/rauc status mark-good
[Install]
WantedBy=multi-user.target
END
    printf '%s\n' '[Service]' 'ExecStart=/bin/sleep infinity' '[Install]' WantedBy=multi-user.target |
        put "$root/etc/systemd/system/till.service"

    # The host reads the journal from the serial port.
    printf '%s\n' '[Journal]' Storage=volatile ForwardToConsole=yes MaxLevelConsole=info |
        put "$root/etc/systemd/journald.conf.d/console.conf"
    shorten_boot "$root"
    chroot "$root" systemctl --quiet enable systemd-networkd.service rauc-mark-good.service till.service
    rm -r "$root/etc/systemd/system/network-online.target.wants"
}

# Each new process is slow to emulate, so this removes the generators, units and udev rules that the guest can spare.
shorten_boot() { # shorten_boot ROOT
    local lib=$1/usr/lib
    rm -r "$1"/etc/systemd/system/*.target.wants
    find "$lib/systemd/system-generators" -type f ! -name systemd-fstab-generator -delete
    find "$lib/udev/rules.d" -type f ! -name '*-default.rules' ! -name '*-dm*' ! -name '80-drivers.rules' \
        ! -name '99-systemd.rules' -delete
    find "$lib/systemd/system/sysinit.target.wants" -type l ! -name '*journald*' ! -name '*udev*' \
        ! -name '*tmpfiles*' ! -name 'kmod-*' -delete
    rm "$lib"/systemd/system/multi-user.target.wants/{getty.target,*-wall.path}
    rm "$lib"/systemd/system/*.wants/*-runlevel.service
}

make_tree() { # make_tree VERSION OPTION...: creates the directory `tree`, with these options of the install line
    rm -rf tree
    cp -a "$base_tree" tree
    configure_system "$run/tree" "$1"
    says 'has no identity' sh -s -- --image "$run/tree" --name box --manage till --owner "$(cat owner-key.pub)" \
        "${@:2}" <<<"$install_line \"\$@\""
}

make_file_system() { # make_file_system TYPE DIRECTORY FILE START_MIB SIZE_MIB
    mke2fs -q -F -t "$1" -b 4096 -d "$2" -E "offset=$(($4 << 20)),nodiscard" "$3" "$5M"
}

make_signer() { # make_signer NAME
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj "/O=Palyra test/CN=$1" -keyout "$1.key" -out "$1.pem" \
        2>/dev/null
}

# Creates vVERSION.raucb. FAULT is a function that damages the directory `tree`.
make_bundle() { # make_bundle VERSION [FAULT] [SIGNER]
    local signer=${3:-maker}
    make_tree "$1" --without-key
    "${2:-true}"
    rm -rf content "v$1.raucb"
    printf '%s\n' '[update]' compatible=palyra-test "version=$1" '[bundle]' format=verity \
        '[image.rootfs]' filename=rootfs.ext4 | put content/manifest.raucm
    truncate -s "${slot_mib}M" content/rootfs.ext4
    make_file_system ext4 tree content/rootfs.ext4 0 $slot_mib
    says '' rauc bundle --cert "$signer.pem" --key "$signer.key" \
        --mksquashfs-args='-comp zstd -Xcompression-level 1 -processors 1' content "v$1.raucb"
}

# The disk's partitions are GRUB, slot A, slot B and the data. These are their offsets in MiB.
declare -A starts=([grub]=1 [A]=16 [B]=$((16 + slot_mib)) [data]=$((16 + 2 * slot_mib)))
data_mib=1024

# Creates the file `disk`, with version 1 in slot A and an empty slot B.
make_disk() {
    local directory
    make_tree 1
    for directory in "${shared[@]}"; do
        mkdir -p "data${directory%/*}"
        mv "tree$directory" "data$directory"
        mkdir "tree$directory"
    done
    chmod 0700 data/var/lib/private
    mkdir data/rauc

    # GRUB does not replay a journal, so its partition is ext2.
    put grub/grub.cfg <"$suite/grub.cfg"
    grub-editenv grub/grubenv set 'ORDER=A B' A_OK=1 A_TRY=0 B_OK=0 B_TRY=0

    truncate -s "$((starts[data] + data_mib))M" disk
    printf '%sMiB,%sMiB\n' "${starts[grub]}" 15 "${starts[A]}" $slot_mib "${starts[B]}" $slot_mib \
        "${starts[data]}" $data_mib | sfdisk --quiet --no-tell-kernel disk
    make_file_system ext2 grub disk "${starts[grub]}" 15
    make_file_system ext4 tree disk "${starts[A]}" $slot_mib
    make_file_system ext4 data disk "${starts[data]}" $data_mib

    # GRUB's first stage precedes the partition table, and loads the core image from the next sector.
    grub-mkimage --format i386-pc --prefix '(hd0,msdos1)/' --output core.img \
        biosdisk part_msdos ext2 normal linux loadenv test echo serial terminal halt
    dd if=/usr/lib/grub/i386-pc/boot.img of=disk bs=440 count=1 conv=notrunc status=none
    dd if=core.img of=disk bs=512 seek=1 conv=notrunc status=none
}
