#!/bin/sh
# Unpacks and starts the container of one service. The Palyra root runner keeps a copy of this script with each version,
# so a container starts without the agent. It runs as root, in a mount namespace of its own.
#
#   container.sh load STORE LAYOUT SERVICE FIRST_ID
#   container.sh run  STORE LAYOUT SERVICE FIRST_ID LABEL USER STATE [DEVICE...] -- ARGUMENT...
#
# STORE      a directory that only root can enter. It has the unpacked image, and is only a cache
# LAYOUT     the bundle's signed images
# FIRST_ID   the machine's user and group id for root in the container
# USER       the container's user, or an empty text
# STATE      the path at which the container keeps its data, or an empty text
# ARGUMENT   the rest of `podman run`
#
# Podman's own state is in memory, and only this namespace has it. So no kill or power cut can damage it, and it is gone
# with the unit's last process.
set -eu
umask 022
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
verb=$1 store=$2 layout=$3 service=$4 first_id=$5
shift 5
work=/run/palyra-container
ids=65536
map=0:$first_id:$ids

configure_podman() {
    mkdir -p $work /run/crun
    mount -t tmpfs -o mode=0755 tmpfs $work
    mount -t tmpfs -o mode=0711 tmpfs /run/crun
    export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
    cat >$CONTAINERS_CONF <<END
[containers]
keyring = false
[network]
network_config_dir = "$work/networks"
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "$work/libpod"
END
    use_storage vfs $work/storage
}

use_storage() { # use_storage DRIVER DIRECTORY
    printf '[storage]\ndriver = "%s"\ngraphroot = "%s"\nrunroot = "%s"\n' "$1" "$2" "$work/run-$1" \
        >$CONTAINERS_STORAGE_CONF
}

# No program can set the time of a file's last change, so this notices every edit without reading the contents.
# The temporary files of a long list are in memory, or a full disk would make an intact image look damaged.
fingerprint() { (cd "$store/root" && find . -exec stat -c '%n %s %Z %f %u' {} + | TMPDIR=$work sort | sha256sum); }

is_intact() { [ -d "$store/root" ] && [ "$(cat "$store/complete" 2>/dev/null)" = "$(fingerprint)" ]; }

# Podman applies the layers, and shifts their owners to the container's ids. It makes the directories above its store
# searchable, so it sees that only through a bind mount. A device file could reach the machine through the state
# directory, so none is kept.
unpack() ( # unpack DRIVER
    scratch=$work/scratch-$1
    rm -rf "$store/root" "$store/scratch" && mkdir "$store/scratch" "$scratch" &&
        mount --bind "$store/scratch" "$scratch" || exit
    trap 'umount -l "$scratch"; rm -rf "$store/scratch"' EXIT
    use_storage "$1" "$scratch/storage"
    export TMPDIR="$scratch"
    cd $work &&
        image=$(podman pull --quiet --signature-policy policy.json "oci:image:$service") &&
        container=$(podman create --uidmap "$map" --gidmap "$map" --user 0 --network none --image-volume ignore \
            --no-healthcheck --entrypoint none "$image") &&
        files=$(podman mount "$container") &&
        find "$files" \( -type b -o -type c \) -delete &&
        cp -a "$files" "$store/root"
)

load() {
    mkdir -p "${store%/*}"
    chmod 711 "${store%/*}"
    [ -d "$store" ] || mkdir -m 700 "$store"
    exec 9<"$store"
    flock 9
    if ! is_intact; then
        echo "unpacking the image"
        rm -f "$store/complete"
        ln -s "$layout" $work/image
        echo '{"default": [{"type": "insecureAcceptAnything"}]}' >$work/policy.json
        # The faster driver does not work on every file system.
        unpack overlay 2>/dev/null || unpack vfs
        use_storage vfs $work/storage
        sync -f "$store/root"
        fingerprint >"$store/complete"
        sync -f "$store/complete"
    fi
    exec 9<&-
}

mount_changes() { # mount_changes DIRECTORY
    mkdir -p "$1/upper" "$1/work" && chown "$first_id:$first_id" "$1/upper" &&
        mount -t overlay -o "nodev,lowerdir=$store/root,upperdir=$1/upper,workdir=$1/work" overlay $work/root
}

# The container's own changes go to the disk, or to memory if that is full or cannot hold them.
mount_root() {
    mkdir $work/root $work/changes
    rm -rf "$store/changes"
    free_blocks=$(stat -f -c %a "$store")
    if [ "$free_blocks" -lt 16384 ] || ! mount_changes "$store/changes" 2>/dev/null; then
        mount -t tmpfs -o size=25% tmpfs $work/changes
        mount_changes $work/changes
    fi
    # In an image without /etc, Podman would create one in which the container's root cannot put /etc/hostname.
    if mkdir $work/root/etc 2>/dev/null; then
        chown "$first_id:$first_id" $work/root/etc
    fi
}

is_own() { owner=$(stat -c %u "$1") && [ "$owner" -ge "$first_id" ] && [ "$owner" -lt $((first_id + ids)) ]; }

# As with a new volume of Docker, the first contents and the owner are those that the image has at that path.
create_state() { # create_state DIRECTORY
    new=${1%/*}/.$label.new
    rm -rf "$new"
    if [ -n "$state" ] && [ -d "$work/root$state" ] && [ "$(realpath "$work/root$state")" = "$work/root$state" ]; then
        cp -a "$work/root$state" "$new"
    else
        mkdir "$new"
    fi
    sync -f "$new"
    mv "$new" "$1"
}

# The directory is where systemd keeps that of any other service.
mount_state() {
    data=/var/lib/private/palyra-apps/$label
    [ -d /var/lib/private ] || mkdir -m 700 /var/lib/private
    mkdir -p "${data%/*}" /var/lib/palyra-apps $work/state
    [ -e "/var/lib/palyra-apps/$label" ] || ln -sfn "../private/palyra-apps/$label" "/var/lib/palyra-apps/$label"
    # An empty directory may have the owner of an earlier version, and lacks this image's first contents.
    rmdir "$data" 2>/dev/null || true
    [ -d "$data" ] || create_state "$data"
    is_own "$data" || chown -hR "$first_id:$first_id" "$data"
    mount --bind "$data" $work/state
    mount -o remount,bind,nodev $work/state
    [ "$user_id" = "$first_id" ] || [ "$(stat -c %u "$data")" != "$first_id" ] || chown -hR "$user_id" "$data"
}

# Prints the machine's id for the container's user. Podman reports a user that the image lacks.
id_of() { # id_of USER
    number=$1
    case $number in *[!0-9]*)
        [ ! -f $work/root/etc/passwd ] ||
            number=$(name=$1 awk -F : '$1 == ENVIRON["name"] { print $3; exit }' $work/root/etc/passwd) ;;
    esac
    case $number in '' | *[!0-9]* | 0* | ??????*) number=0 ;; esac
    echo $((first_id + number % ids))
}

# Each user of the container may read the copies, because many images switch users as they start.
copy_credentials() {
    mkdir $work/credentials
    for file in "${CREDENTIALS_DIRECTORY:-$work/credentials}"/*; do
        [ ! -e "$file" ] || install -m 444 "$file" $work/credentials/
    done
}

restart_when_present() { # restart_when_present DEVICE
    until [ -e "$1" ]; do sleep 2; done
    flock "/run/palyra-apps/$label" systemctl --no-block try-restart "palyra-app-$label.service"
}

run() {
    label=$1 user=$2 state=$3
    shift 3
    mount_root
    user_id=$(id_of "${user%%:*}")
    chown "$user_id:$first_id" "/run/palyra-apps/$label"
    mount_state
    copy_credentials
    volumes=--volume=$work/state:/var/lib/palyra-apps/$label
    [ -z "$state" ] || volumes="$volumes --volume=$work/state:$state"
    while [ "$1" != -- ]; do
        if [ -c "$1" ] || [ -b "$1" ]; then
            # The copy is open to each user of the container, and the machine's own file keeps its permissions.
            mkdir -p "$work${1%/*}"
            cp -RL "$1" "$work$1"
            chmod 666 "$work$1"
            volumes="$volumes --volume=$work$1:$1:dev"
        else
            echo "the device $1 is missing; the service is restarted when it appears"
            restart_when_present "$1" &
        fi
        shift
    done
    shift
    # shellcheck disable=SC2086 # No path in the volumes has a space or a wildcard.
    exec podman --default-mounts-file /dev/null run --detach --sdnotify conmon --name "$label" --log-driver journald \
        --uidmap "$map" --gidmap "$map" --user "${user:-0}" --security-opt no-new-privileges \
        --security-opt label=disable --network host --cgroups disabled --http-proxy=false $volumes "$@" >/dev/null
}

configure_podman
load
[ "$verb" = load ] || run "$@"
