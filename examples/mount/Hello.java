// Writes a row through a mount with sqlite-jdbc. docs/reference/sqlite-programs.md has the commands.
import java.sql.DriverManager;

public class Hello {
    public static void main(String[] arguments) throws Exception {
        var url = "jdbc:sqlite:/mnt/dqlite/db/app?busy_timeout=20000&transaction_mode=IMMEDIATE";
        try (var db = DriverManager.getConnection(url);
             var insert = db.prepareStatement("INSERT INTO greetings VALUES (?)")) {
            insert.setString(1, "Java");
            insert.executeUpdate();
        }
    }
}
