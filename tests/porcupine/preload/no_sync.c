/* Preloaded into the nodes of one control. Every sync reports success and does nothing. */

int fsync(int descriptor) {
    (void)descriptor;
    return 0;
}

int fdatasync(int descriptor) {
    (void)descriptor;
    return 0;
}
