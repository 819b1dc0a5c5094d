#!/usr/bin/perl
# Writes numbered records as a database does, or checks them. Perl, because every Debian has it, and a shell cannot keep a file
# open without flushing it.
#
#   records.pl write TARGET NOTES    NOTES is a folder with flags for this program, and its counts
#   records.pl check TARGET COUNT    fails unless the first COUNT records are there
#
# TARGET is a device or a folder. In a folder, most records overwrite one file, and every fourth is also a new file.
use strict;
use warnings;
use Fcntl;
use IO::Handle;

my ($verb, $target, $argument) = @ARGV;
my ($SIZE, $CAPACITY, $O_DIRECT, $SYNC_FILE_RANGE, $WRITE_AND_WAIT) = (8192, 2048, 0x4000, 277, 6);
my $has_files = -d $target;
my $data = $has_files ? "$target/data" : $target;

sub record { sprintf("%031d\n", $_[0]) x ($SIZE / 32) }
sub has_file { $has_files && $_[0] % 4 == 3 }

sub open_file {
    my ($path, $flags) = @_;
    sysopen(my $file, $path, $flags) or die "open $path: $!\n";
    return $file;
}

sub write_at {
    my ($file, $offset, $bytes) = @_;
    # O_DIRECT needs memory that begins at a page.
    my $buffer = "\0" x ($SIZE + 4096);
    vec($buffer, 0, 8) = 1;
    my $start = (4096 - unpack('J', pack('p', $buffer)) % 4096) % 4096;
    substr($buffer, $start, $SIZE, $bytes);
    sysseek($file, $offset, 0) && (syswrite($file, $buffer, $SIZE, $start) // 0) == $SIZE or die "write: $!\n";
}

# Sends dirty pages to the device without a flush, as the kernel does after some seconds.
sub write_back {
    my ($file) = @_;
    syscall($SYNC_FILE_RANGE, fileno($file), 0, 0, $WRITE_AND_WAIT) == 0 or die "sync_file_range: $!\n";
}

sub note {
    my ($name, $count) = @_;
    my $file = open_file("$argument/next", O_WRONLY | O_CREAT | O_TRUNC);
    syswrite($file, "$count\n") && rename("$argument/next", "$argument/$name") or die "note $name: $!\n";
}

sub write_records {
    my $cached = open_file($data, O_RDWR | O_CREAT);
    my $direct = open_file($data, O_RDWR | $O_DIRECT);
    if ($has_files) {
        syswrite($cached, "\0" x ($SIZE * $CAPACITY)) && $cached->sync or die "fill $data: $!\n";
    }
    my @unsynced = $has_files ? (open_file($target, O_RDONLY)) : ();
    my ($count, $confirmed) = (0, 0);
    while (-e "$argument/run") {
        select(undef, undef, undef, -e "$argument/slow" ? 0.8 : 0.2);
        next if $confirmed && -e "$argument/rest";
        my $may_sync = -e "$argument/sync";
        # Without an fsync, it stops after some records: it must not run out of room or of file descriptors.
        if ($count < $confirmed + 64) {
            $count < $CAPACITY or die "no room for more records\n";
            write_at($count % 2 ? $cached : $direct, $count * $SIZE, record($count));
            write_back($cached) if $count % 2;
            if (has_file($count)) {
                my $file = open_file("$target/$count", O_WRONLY | O_CREAT);
                write_at($file, 0, record($count));
                write_back($file);
                push @unsynced, $file;
            }
            note('written', ++$count);
        }
        if ($may_sync && $count >= $confirmed + 8) {
            $_->sync or die "fsync: $!\n" for $cached, @unsynced;
            splice(@unsynced, 1) if $has_files;
            note('confirmed', $confirmed = $count);
        }
    }
}

sub check_records {
    my $file = open_file($data, O_RDONLY);
    my @wrong;
    for my $number (0 .. $argument - 1) {
        defined sysread($file, my $found, $SIZE) or die "read $data: $!\n";
        push @wrong, $number if $found ne record($number);
        next unless has_file($number);
        defined sysread(open_file("$target/$number", O_RDONLY), $found, $SIZE) or die "read file $number: $!\n";
        push @wrong, "file $number" if $found ne record($number);
    }
    die "of $argument records that fsync has confirmed, these are wrong: @wrong\n" if @wrong;
}

$verb eq 'write' ? write_records() : check_records();
