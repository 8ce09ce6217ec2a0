# Sets `root` to the folder that stands for the disk of the host at the address $1.
find_host() {
    case $1 in
        127.*) root=$HOSTS/$1 ;;
        *) echo "$1 is not a host of this test" >&2 && exit 255 ;;
    esac
    [ ! -e "$root/is-lost" ] || { echo "$1: no route to host" >&2 && exit 255; }
    mkdir -p "$root/home"
}
