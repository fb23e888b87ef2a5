// What a tool such as Metabase does with a JDBC driver. The arguments are the URLs to connect to.

import java.sql.*;
import java.util.StringJoiner;

public class JdbcClient {
    public static void main(String[] urls) throws Exception {
        for (String url : urls) {
            try (Connection connection = DriverManager.getConnection(url, "ana", "secret")) {
                connection.setReadOnly(true);
                DatabaseMetaData catalog = connection.getMetaData();
                catalog.getSQLKeywords();
                print(catalog.getTables("lake", null, "%", new String[] {"TABLE", "VIEW"}), "TABLE_NAME");
                print(catalog.getColumns("lake", null, "plant", "%"), "COLUMN_NAME", "TYPE_NAME", "NULLABLE");
                print(catalog.getPrimaryKeys("lake", null, "plant"), "COLUMN_NAME");
                print(catalog.getImportedKeys("lake", null, "plant"), "FKCOLUMN_NAME");
                PreparedStatement query = connection.prepareStatement(
                    "SELECT `lake`.`plant`.`number` FROM `lake`.`plant` WHERE `plant`.`_time` > ?");
                query.setTimestamp(1, Timestamp.valueOf("2026-10-25 01:00:00"));
                print(query.executeQuery(), "number");
            }
        }
    }

    private static void print(ResultSet rows, String... columns) throws SQLException {
        while (rows.next()) {
            StringJoiner line = new StringJoiner(" ");
            for (String column : columns) line.add(String.valueOf(rows.getObject(column)));
            System.out.println(line);
        }
    }
}
