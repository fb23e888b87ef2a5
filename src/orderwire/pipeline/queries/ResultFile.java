// Runs a query in one job, and copies its lines from the executors' disks to a file. See results.py.

import java.io.*;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;

import org.apache.spark.SparkEnv;
import org.apache.spark.rdd.RDD;
import org.apache.spark.sql.Encoders;
import org.apache.spark.sql.classic.Dataset;
import org.apache.spark.storage.BlockManager;
import org.apache.spark.storage.BlockResult;
import org.apache.spark.storage.RDDBlockId;
import org.apache.spark.storage.StorageLevel;
import scala.Option;
import scala.collection.Iterator;

public class ResultFile {
    private long bytes;

    /** Return the limit that the result exceeds, "rows" or "bytes"; null if the file is complete. */
    public String write(Dataset lines, String path, long rowsMax, long bytesMax) throws Throwable {
        // Spark stores arrays of bytes with Kryo, but rows with Java's slower serialization.
        Dataset bytesOfLines = lines.as(Encoders.BINARY());
        RDD stored = bytesOfLines.rdd().persist(StorageLevel.DISK_ONLY());
        OutputStream file = new BufferedOutputStream(new FileOutputStream(path), 1 << 16);
        try {
            if (stored.count() > rowsMax) return "rows";
            for (int part = 0; part < stored.getNumPartitions(); part++) {
                copy(stored, part, file, bytesMax);
                if (bytes > bytesMax) return "bytes";
            }
            return null;
        } finally {
            // Spark would keep these files until its next full garbage collection.
            stored.unpersist(false);
            stored.cleanShuffleDependencies(false);
            file.close();
        }
    }

    /** Janino cannot list the methods of Spark 4.3's SparkEnv, because one needs a missing class. */
    private static BlockManager blockManager(RDD stored) throws Throwable {
        return (BlockManager) MethodHandles.publicLookup()
            .findVirtual(SparkEnv.class, "blockManager", MethodType.methodType(BlockManager.class))
            .invokeWithArguments(new Object[] {stored.context().env()});
    }

    private void copy(RDD stored, int part, OutputStream file, long bytesMax) throws Throwable {
        RDDBlockId id = new RDDBlockId(stored.id(), part);
        Option block = blockManager(stored).get(id, stored.elementClassTag());
        if (block.isEmpty()) throw new IOException("an executor with a part of the result was lost");
        // A block stays locked until it has been read to its end.
        for (Iterator rows = ((BlockResult) block.get()).data(); rows.hasNext();) {
            byte[] line = (byte[]) rows.next();
            bytes += line.length + 1;
            if (bytes > bytesMax) continue;
            file.write(line);
            file.write('\n');
        }
    }
}
